services:
  stored: {image: $IMAGE, command: tally stored /var /data, volumes: ['data:/data']}
volumes:
  data:
