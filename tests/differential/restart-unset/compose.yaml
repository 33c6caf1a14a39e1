services:
  done: {image: $IMAGE, command: exits done 0}
  error: {image: $IMAGE, command: exits error 1}
  server: {image: $IMAGE, command: [sh, -c, 'serve 80 up & gate exit; exec exits server 0'], ports: ['$PORT1:80']}
  pair: {image: $IMAGE, restart: 'no', command: exits pair 0 2, scale: 2}
  retried: {image: $IMAGE, restart: on-failure, command: exits retried 0 2, scale: 2, expose: [80]}
