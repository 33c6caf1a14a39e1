services:
  plain: {image: $IMAGE, restart: always, command: tally plain /var}
  stored: {image: $IMAGE, restart: always, command: tally stored /var /data, volumes: ['data:/data']}
volumes:
  data:
