services:
  web:
    image: $IMAGE
    restart: always
    command: [sh, -c, 'note web started; exec serve 80 up']
    ports: ['$PORT1:80']
    healthcheck: {test: '! is-open break || is-open repair', interval: 2s, retries: 1}
