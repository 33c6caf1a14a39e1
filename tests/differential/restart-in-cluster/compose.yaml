services:
  worker:
    image: $IMAGE
    restart: unless-stopped
    # Keeping many files makes the restart slow.
    command: [sh, -c, 'mkdir /var/many && cd /var/many && seq 30000 | xargs touch; exec tally worker /var']
