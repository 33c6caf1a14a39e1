services:
  app:
    image: $IMAGE
    restart: on-failure
    command:
      - sh
      - -c
      - |
        if [ "$$(note starts)" = 1 ]; then
          echo text >/var/file; chown 12:34 /var/file; chmod 4750 /var/file; touch -d '2001-02-03 04:05:06' /var/file
          ln /var/file /var/hard; ln -s file /var/soft; mkfifo /var/pipe; rm /usr/bin/tally
          exit 1
        fi
        note file "$$(stat -c '%u:%g %a %h %Y' /var/file)"
        note kinds "$$(stat -c %F /var/soft /var/pipe)"
        note deleted "$$(test -e /usr/bin/tally && echo back || echo gone)"
        exec idle
