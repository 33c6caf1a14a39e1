services:
  plain: {image: $IMAGE, command: reflect plain, networks: [back]}
  stored: {image: $IMAGE, command: reflect stored, networks: [back], volumes: ['stored:/data']}
  both: {image: $IMAGE, command: reflect both, networks: [front, back]}
  client: {image: $IMAGE, command: idle, networks: [front]}
networks: {front: {}, back: {}}
volumes: {stored: {}}
