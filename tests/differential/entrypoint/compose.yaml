services:
  neither: {image: $IMAGE-preset, environment: {NAME: neither}}
  command: {image: $IMAGE-preset, environment: {NAME: command}, command: 'one "two words" $$HOME'}
  entrypoint: {image: $IMAGE-preset, entrypoint: idle entrypoint alone}
  cleared: {image: $IMAGE-preset, entrypoint: [], command: idle cleared alone}
