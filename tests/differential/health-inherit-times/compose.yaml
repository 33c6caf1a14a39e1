services:
  hasty:
    image: $IMAGE-hasty
    command: idle
    healthcheck: {test: 'if is-open hang; then sleep 20; fi', interval: 1s, retries: 1}
  slow:
    image: $IMAGE-slow
    command: idle
    healthcheck: {test: 'note checks; is-open warm', interval: 1s, retries: 1}
  app:
    image: $IMAGE
    command: idle app
    depends_on: {slow: {condition: service_healthy, required: false}}
