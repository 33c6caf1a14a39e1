services:
  worker: {command: [sleep, '600']}
