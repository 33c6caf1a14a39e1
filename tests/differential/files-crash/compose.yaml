services:
  plain: {image: $IMAGE, restart: always, command: tally plain /var /scratch, tmpfs: [/scratch]}
  stored: {image: $IMAGE, restart: always, command: tally stored /var /data, volumes: ['data:/data']}
volumes:
  data:
