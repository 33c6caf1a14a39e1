services:
  db: {image: $IMAGE, command: idle, healthcheck: {test: 'false', interval: 1s, retries: 2}}
  app: {image: $IMAGE, command: idle app, depends_on: {db: {condition: service_healthy}}}
