x-server: &server
  image: $IMAGE
  command: reflect open
x-failing: &failing {test: [CMD, sh, -c, exit 1], interval: 2s, retries: 1}
services:
  plain: {<<: *server, expose: [81], ports: ['$PORT1:79', '$PORT2:80']}
  stored: {<<: *server, expose: [81], ports: ['$PORT3:79', '$PORT4:80'], volumes: ['stored:/data']}
  plain-unhealthy: {<<: *server, healthcheck: *failing}
  stored-unhealthy: {<<: *server, healthcheck: *failing, volumes: ['unhealthy:/data']}
  client: {image: $IMAGE, command: idle}
volumes: {stored: {}, unhealthy: {}}
