services:
  app: {image: $IMAGE, command: idle, healthcheck: {test: '[ $$(note checks ran) -ge 2 ]', interval: 1h}}
