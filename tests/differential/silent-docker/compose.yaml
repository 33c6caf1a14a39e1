services:
  web:
    image: $IMAGE
    command: [sh, -c, 'exec serve 80 start $$(note web)']
    ports: ['$PORT1:80']
    healthcheck: {test: 'true', interval: 2s, timeout: 5s}
  # Brings the image to every node, so that each could start a replacement.
  everywhere: {image: $IMAGE, command: idle, deploy: {mode: global}}
