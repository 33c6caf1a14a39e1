# PostgreSQL with Patroni. Clients use db:5432, which leads to the primary. A commit waits for one standby.
x-postgres: &postgres
  image: ${PATRONI_IMAGE:-patroni}
  build: .
  restart: unless-stopped
  init: true
  stop_grace_period: 1m
  command:
    - sh
    - -ec
    - |
      name=$$(hostname)
      export PATRONI_NAME=$$name PATRONI_RESTAPI_CONNECT_ADDRESS=$$name:8008 PATRONI_POSTGRESQL_CONNECT_ADDRESS=$$name:5432
      exec patroni /etc/patroni.yml
  environment:
    PATRONI_SUPERUSER_PASSWORD: ${DB_PASSWORD:?}
    PATRONI_REPLICATION_PASSWORD: ${CLUSTER_PASSWORD:?}
    PATRONI_RESTAPI_USERNAME: patroni
    PATRONI_RESTAPI_PASSWORD: ${CLUSTER_PASSWORD:?}
  configs: [{source: patroni, target: /etc/patroni.yml}]
  healthcheck:
    test: >-
      wget -qO- 127.0.0.1:8008/primary ||
      { wget -qO- '127.0.0.1:8008/replica?lag=1MB' && psql -c 'SELECT status FROM pg_stat_wal_receiver' | grep streaming; }
    interval: 3s
    start_period: 10m
  x-flocker:
    member-of: postgres
    # Patroni answers /primary as soon as it has the leader key, before PostgreSQL accepts writes.
    primary:
      name: db
      test: wget -qO- 127.0.0.1:8008/primary && psql -Atc 'SELECT pg_is_in_recovery()' | grep -qx f

x-etcd: &etcd
  image: ${ETCD_IMAGE:-etcd}
  build: ../etcd
  restart: unless-stopped
  environment:
    ETCD_DATA_DIR: /data/etcd
    ETCD_LISTEN_PEER_URLS: http://0.0.0.0:2380
    ETCD_LISTEN_CLIENT_URLS: http://0.0.0.0:2379
    ETCD_INITIAL_CLUSTER: etcd1=http://etcd1:2380,etcd2=http://etcd2:2380,etcd3=http://etcd3:2380
    ETCD_ENABLE_V2: 'true'
    ETCD_PRE_VOTE: 'true'
  # A linearizable read, which only a member that has caught up answers.
  healthcheck: {test: [CMD, etcdctl, endpoint, health], interval: 3s, timeout: 10s, start_period: 2m}
  x-flocker: {member-of: etcd}

services:
  pg1: {<<: *postgres, hostname: pg1, volumes: ['pg1:/var/lib/postgresql']}
  pg2: {<<: *postgres, hostname: pg2, volumes: ['pg2:/var/lib/postgresql']}
  pg3: {<<: *postgres, hostname: pg3, volumes: ['pg3:/var/lib/postgresql']}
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

configs:
  patroni:
    content: |
      scope: postgres
      # Not etcd3: with that API, Patroni 3.0 takes the leader key from its successor after a pause, and commits are lost.
      etcd: {hosts: 'etcd1:2379,etcd2:2379,etcd3:2379'}
      restapi: {listen: '0.0.0.0:8008'}
      bootstrap:
        initdb: [data-checksums]
        dcs:
          ttl: 20
          loop_wait: 2
          retry_timeout: 9
          synchronous_mode: true
          synchronous_mode_strict: true
          postgresql: {use_pg_rewind: true}
      postgresql:
        listen: 0.0.0.0:5432
        data_dir: /var/lib/postgresql/data
        pgpass: /tmp/pgpass
        basebackup: {checkpoint: fast}
        authentication: {superuser: {username: postgres}, replication: {username: replicator}}
        pg_hba: [local all all peer, host all all all scram-sha-256, host replication replicator all scram-sha-256]

volumes: {pg1: &fast {x-flocker: {storage: dir}}, pg2: *fast, pg3: *fast, etcd1: {}, etcd2: {}, etcd3: {}}
