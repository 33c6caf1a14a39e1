services:
  web: {image: $IMAGE, command: serve 80 $VERSION, ports: ['$PORT1:80']}
