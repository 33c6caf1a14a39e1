services:
  test: {image: $IMAGE-rare, command: idle, healthcheck: {interval: 2s}}
  lenient:
    image: $IMAGE-lenient
    command: idle lenient
    healthcheck: {test: 'if is-open break; then note failures; exit 1; fi'}
