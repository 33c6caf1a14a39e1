services:
  plain: {image: $IMAGE, command: tally plain /var, environment: [VERSION]}
  stored:
    image: $IMAGE
    command: tally stored /var /data /anonymous
    environment: [VERSION]
    volumes: ['data:/data', /anonymous]
  unchanged: {image: $IMAGE, command: tally unchanged /var}
volumes:
  data:
