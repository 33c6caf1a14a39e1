services:
  web:
    image: $IMAGE
    command: [sh, -c, 'serve 81 second & exec serve 82 third']
    ports: ['$PORT1:80', '$PORT2:81', {target: 82, published: $PORT3}]
