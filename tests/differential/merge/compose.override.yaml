services:
  lamp: {environment: {SIZE: large}}
