# Redis with a read replica. If the primary's node is lost: flocker service replace primary --from-replica
x-redis: &redis
  image: ${REDIS_IMAGE:-redis:7.4}
  restart: unless-stopped

services:
  primary:
    <<: *redis
    command: [redis-server, --requirepass, '${DB_PASSWORD:?}', --appendonly, 'yes', --repl-diskless-sync-delay, '0']
    volumes: ['primary:/data']
    x-flocker: {member-of: redis, fixed-primary: true}
  replica:
    <<: *redis
    command: [redis-server, --requirepass, '${DB_PASSWORD}', --masterauth, '${DB_PASSWORD}', --replicaof, primary, '6379']
    volumes: ['replica:/data']
    x-flocker: {member-of: redis}

volumes: {primary: {}, replica: {}}
