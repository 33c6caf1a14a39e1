# A MongoDB replica set. Clients use mongodb://root:PASSWORD@mongo1,mongo2,mongo3/?replicaSet=rs0.
# By default, a write waits for the journals of a majority. CLUSTER_PASSWORD is 6 to 1024 characters of Base64.
x-image: &image
  image: ${MONGO_IMAGE:-mongo:8.0}
  user: mongodb
  entrypoint: [sh, -ec]
  environment: {DB_PASSWORD: '${DB_PASSWORD:?}', CLUSTER_PASSWORD: '${CLUSTER_PASSWORD:?}', HOME: /tmp}

x-mongo: &mongo
  <<: *image
  restart: unless-stopped
  stop_grace_period: 1m
  tmpfs: [/data/configdb]
  command:
    - |
      umask 077
      echo "$$CLUSTER_PASSWORD" >/tmp/key
      exec mongod --replSet rs0 --bind_ip_all --keyFile /tmp/key --quiet --setParameter shutdownTimeoutMillisForSignaledShutdown=2000
  healthcheck:
    # Even an idle primary writes every 10 to 20 seconds.
    test: >-
      mongosh --quiet --eval 'const me = db.hello();
      quit(me.isWritablePrimary || me.secondary && me.primary && me.localTime - me.lastWrite.lastWriteDate < 25000 ? 0 : 1)'
    interval: 5s
    start_period: 10m
  x-flocker: {member-of: mongo}

services:
  mongo1: {<<: *mongo, volumes: ['mongo1:/data/db']}
  mongo2: {<<: *mongo, volumes: ['mongo2:/data/db']}
  mongo3: {<<: *mongo, volumes: ['mongo3:/data/db']}
  # Creates the replica set and its first user, unless they exist.
  setup:
    <<: *image
    restart: 'no'
    tmpfs: [/data/db, /data/configdb]
    command:
      - |
        on() { mongosh --quiet --host "$$1" -u __system -p "$$CLUSTER_PASSWORD" --authenticationDatabase local --eval "$$2" admin; }
        until on mongo1 'db.hello().setName ||
          rs.initiate({_id: "rs0", members: [1, 2, 3].map(n => ({_id: n, host: "mongo" + n}))}).ok || quit(1)'
        do sleep 2; done
        quoted=$$(printf %s "$$DB_PASSWORD" | sed 's/["\\]/\\&/g')
        until on rs0/mongo1,mongo2,mongo3 "db.getUser('root') || db.createUser({user: 'root', pwd: \"$$quoted\", roles: ['root']})"
        do sleep 2; done

volumes: {mongo1: &fast {x-flocker: {storage: dir}}, mongo2: *fast, mongo3: *fast}
