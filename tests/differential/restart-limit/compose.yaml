services:
  error: {image: $IMAGE, restart: 'on-failure:2', command: exits error 1 9}
  killed: {image: $IMAGE, restart: 'on-failure:1', command: exits killed 137 9}
  recovers: {image: $IMAGE, restart: 'on-failure:2', command: exits recovers 1 2}
