services:
  missing:
    image: $IMAGE
    command: [sh, -c, 'note missing; exec serve 80 up']
    ports: ['$PORT1:80']
    healthcheck: {test: [CMD, no-such-program], interval: 2s, retries: 1}
  failing:
    image: $IMAGE
    command: [sh, -c, 'note failing; exec serve 80 up']
    ports: ['$PORT2:80']
    volumes: [/data]
    healthcheck: {test: 'note checks; exit 2', interval: 1s, retries: 1}
  client:
    image: $IMAGE
    command: [sh, -c, 'until wget -q -O /tmp/page http://missing/; do sleep 1; done; exec idle client $$(cat /tmp/page)']
