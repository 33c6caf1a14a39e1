services:
  list:
    image: $IMAGE
    command: idle
    healthcheck: {test: [CMD, note, list, '$$HOME;', '*'], interval: 3s}
  string:
    image: $IMAGE
    command: idle
    user: '12:34'
    working_dir: /var
    environment: {COLOUR: green}
    healthcheck: {test: 'note string $$0 $$(id -u):$$(id -g) $$(pwd) $$COLOUR', interval: 3s}
  shell:
    image: $IMAGE
    command: idle
    healthcheck: {test: [CMD-SHELL, 'false || note shell $$0 $$#'], interval: 3s}
  words:
    image: $IMAGE
    command: idle
    healthcheck: {test: [CMD-SHELL, 'note words $$0 $$# $$1', first, second], interval: 3s}
