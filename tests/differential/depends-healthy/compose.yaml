services:
  db:
    image: $IMAGE
    command: serve 80 up
    expose: [80]
    healthcheck: {test: [CMD-SHELL, 'note checks; is-open warm', -d, app], interval: 1s, retries: 300}
  patient: {image: $IMAGE, command: idle patient, depends_on: {db: {condition: service_healthy}}}
