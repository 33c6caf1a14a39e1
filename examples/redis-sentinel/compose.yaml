# Redis with Sentinel. Clients use db:6379, which leads to the primary, or ask a sentinel for "main".
# Redis replicates asynchronously, so an election can lose the last seconds of writes.
# Both programs keep their state in their configuration file, so it is written only once, with the password.
x-image: &image
  image: ${REDIS_IMAGE:-redis:7.4}
  restart: unless-stopped
  user: '999'
  entrypoint: [sh, -ec]
  environment: {REDISCLI_AUTH: '${DB_PASSWORD:?}'}

x-redis: &redis
  <<: *image
  command:
    - |
      [ -s redis.conf ] || cat >redis.conf <<END
      requirepass "$$REDISCLI_AUTH"
      masterauth "$$REDISCLI_AUTH"
      appendonly yes
      appendfsync always
      min-replicas-to-write 1
      min-replicas-max-lag 3
      $$([ "$$HOSTNAME" = redis1 ] || echo replicaof redis1 6379)
      END
      exec redis-server redis.conf
  healthcheck:
    test: redis-cli info replication | grep -e master_link_status:up -e state=online
    interval: 3s
    start_period: 10m
  x-flocker:
    member-of: redis
    # A former primary returns as a master, but without replicas.
    primary: {name: db, test: 'redis-cli role | grep -x master && redis-cli info replication | grep "good_slaves:[1-9]"'}

x-sentinel: &sentinel
  <<: *image
  expose: [26379]
  command:
    - |
      [ -s sentinel.conf ] || until redis-cli -h redis1 ping; do sleep 1; done
      [ -s sentinel.conf ] || cat >sentinel.conf <<END
      requirepass "$$REDISCLI_AUTH"
      sentinel resolve-hostnames yes
      sentinel monitor main redis1 6379 2
      sentinel auth-pass main "$$REDISCLI_AUTH"
      sentinel down-after-milliseconds main 5000
      sentinel failover-timeout main 20000
      END
      exec redis-server sentinel.conf --sentinel
  healthcheck:
    # A sentinel learns of replicas from the primary, every 10 s. A failover leaves out those that it does not know.
    test: >-
      redis-cli -p 26379 sentinel ckquorum main | grep ^OK &&
      [ "$$(redis-cli -p 26379 sentinel replicas main | grep -cx runid)" -ge 2 ]
    interval: 3s
    start_period: 2m
  x-flocker: {member-of: sentinel}

services:
  redis1: {<<: *redis, hostname: redis1, volumes: ['redis1:/data']}
  redis2: {<<: *redis, hostname: redis2, volumes: ['redis2:/data']}
  redis3: {<<: *redis, hostname: redis3, volumes: ['redis3:/data']}
  sentinel1: {<<: *sentinel, volumes: ['sentinel1:/data']}
  sentinel2: {<<: *sentinel, volumes: ['sentinel2:/data']}
  sentinel3: {<<: *sentinel, volumes: ['sentinel3:/data']}

volumes: {redis1: {}, redis2: {}, redis3: {}, sentinel1: {}, sentinel2: {}, sentinel3: {}}
