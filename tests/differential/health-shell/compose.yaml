services:
  inherited: {image: $IMAGE-shell, command: idle}
  own: {image: $IMAGE-shell, command: idle, healthcheck: {test: 'note own $${CHOSEN:-default}'}}
