services:
  none: {image: $IMAGE, command: exits none 1, restart: always, deploy: {restart_policy: {condition: none}}}
  any: {image: $IMAGE, command: exits any 0, restart: 'no', deploy: {restart_policy: {condition: any}}}
  limited:
    image: $IMAGE
    command: exits limited 1 9
    deploy: {restart_policy: {condition: on-failure, max_attempts: 1}}
