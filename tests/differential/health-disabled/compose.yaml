services:
  control: {image: $IMAGE-checked, command: idle, environment: {NAME: control}}
  disabled: {image: $IMAGE-checked, command: idle, environment: {NAME: disabled}, healthcheck: {disable: true}}
  none: {image: $IMAGE-checked, command: idle, environment: {NAME: none}, healthcheck: {test: [NONE]}}
