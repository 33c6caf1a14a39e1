services:
  web:
    image: $IMAGE
    command: [sh, -c, '[ $VERSION = old ] && exec serve 80 $VERSION']
    ports: ['$PORT1:80']
    healthcheck: {test: 'test -e /tmp/80', interval: 2s, retries: 100}
