services:
  lamp:
    image: $IMAGE
    command: [sh, -c, 'exec idle lamp $$COLOUR $$SHAPE $$SIZE $$(id -u)']
    environment: {COLOUR: red, SHAPE: round, SIZE: small}
