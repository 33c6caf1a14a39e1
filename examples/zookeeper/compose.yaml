# ZooKeeper. Clients use zk-1:2181,zk-2:2181,zk-3:2181. It has no passwords, so no port is published.
# To grow it: MEMBERS=5 flocker deploy
services:
  zk:
    image: ${ZOOKEEPER_IMAGE:-zookeeper}
    build: .
    restart: unless-stopped
    deploy:
      replicas: ${MEMBERS:-3}
    volumes: ['data:/data']
    environment:
      MEMBERS: ${MEMBERS:-3}
      CLASSPATH: /usr/share/java/zookeeper.jar:/usr/share/java/slf4j-simple.jar
      JAVA_TOOL_OPTIONS: ${JVM_FLAGS:--Xmx512m}
    command:
      - sh
      - -ec
      - |
        echo "$$FLOCKER_MEMBER" >/data/myid
        cat >/tmp/zoo.cfg <<END
        dataDir=/data
        clientPort=2181
        tickTime=1000
        initLimit=20
        syncLimit=5
        quorumListenOnAllIPs=true
        autopurge.purgeInterval=1
        admin.enableServer=false
        4lw.commands.whitelist=srvr,conf
        END
        for n in $$(seq "$$MEMBERS"); do echo "server.$$n=zk-$$n:2888:3888"; done >>/tmp/zoo.cfg
        exec java org.apache.zookeeper.server.quorum.QuorumPeerMain /tmp/zoo.cfg
    # Only a member that has joined reports its mode.
    healthcheck: {test: 'echo srvr | nc 127.0.0.1 2181 | grep -q ^Mode', interval: 3s, start_period: 2m}
    x-flocker:
      member-of: zookeeper
      primary: {name: leader, test: 'echo srvr | nc 127.0.0.1 2181 | grep -q "^Mode: leader"', follow: false}

volumes: {data: {}}
