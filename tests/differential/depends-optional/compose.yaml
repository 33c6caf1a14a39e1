services:
  seed: {image: $IMAGE, command: [sh, -c, 'note seed; gate fail; exit 3']}
  cache: {image: $IMAGE, command: idle, healthcheck: {test: 'false', interval: 2s, retries: 1}}
  debug: {image: $IMAGE, command: idle debug, profiles: [debug]}
  after-failed:
    image: $IMAGE
    command: idle after-failed
    depends_on: {seed: {condition: service_completed_successfully, required: false}}
  after-unhealthy:
    image: $IMAGE
    command: idle after-unhealthy
    depends_on:
      cache: {condition: service_healthy, required: false}
      debug: {condition: service_started, required: false}
