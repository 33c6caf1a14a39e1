services:
  code-0: {image: $IMAGE, restart: 'always', command: exits code-0 0}
  code-125: {image: $IMAGE, restart: 'always', command: exits code-125 125}
  code-137: {image: $IMAGE, restart: 'always', command: exits code-137 137}
