# etcd. Clients use etcd1:2379,etcd2:2379,etcd3:2379. It has no passwords, so no port is published.
x-etcd: &etcd
  image: ${ETCD_IMAGE:-etcd}
  build: .
  restart: unless-stopped
  environment:
    ETCD_DATA_DIR: /data/etcd
    ETCD_LISTEN_PEER_URLS: http://0.0.0.0:2380
    ETCD_LISTEN_CLIENT_URLS: http://0.0.0.0:2379
    ETCD_INITIAL_CLUSTER: etcd1=http://etcd1:2380,etcd2=http://etcd2:2380,etcd3=http://etcd3:2380
    ETCD_AUTO_COMPACTION_RETENTION: 1h
    ETCD_PRE_VOTE: 'true'
  # A linearizable read, which only a member that has caught up answers.
  healthcheck: {test: [CMD, etcdctl, endpoint, health], interval: 3s, timeout: 10s, start_period: 2m}
  x-flocker: {member-of: etcd}

services:
  etcd1:
    <<: *etcd
    command: etcd --name etcd1 --initial-advertise-peer-urls http://etcd1:2380 --advertise-client-urls http://etcd1:2379
    volumes: ['etcd1:/data']
  etcd2:
    <<: *etcd
    command: etcd --name etcd2 --initial-advertise-peer-urls http://etcd2:2380 --advertise-client-urls http://etcd2:2379
    volumes: ['etcd2:/data']
  etcd3:
    <<: *etcd
    command: etcd --name etcd3 --initial-advertise-peer-urls http://etcd3:2380 --advertise-client-urls http://etcd3:2379
    volumes: ['etcd3:/data']

volumes: {etcd1: {}, etcd2: {}, etcd3: {}}
