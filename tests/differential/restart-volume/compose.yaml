services:
  aborted: {image: $IMAGE, restart: 'no', command: exits aborted 134, volumes: [/data]}
  done: {image: $IMAGE, restart: on-failure, command: exits done 0, volumes: [/data]}
  limited: {image: $IMAGE, restart: 'on-failure:1', command: exits limited 125 9, volumes: [/data]}
  always: {image: $IMAGE, restart: always, command: exits always 0, volumes: [/data]}
