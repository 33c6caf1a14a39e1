services:
  plain: {image: $IMAGE, command: tally plain /var}
  stored: {image: $IMAGE, command: tally stored /var /data, volumes: ['data:/data']}
volumes:
  data:
