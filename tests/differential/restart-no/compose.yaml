services:
  code-0: {image: $IMAGE, restart: 'no', command: exits code-0 0}
  code-1: {image: $IMAGE, restart: 'no', command: exits code-1 1}
  code-125: {image: $IMAGE, restart: 'no', command: exits code-125 125}
  code-134: {image: $IMAGE, restart: 'no', command: exits code-134 134}
  code-137: {image: $IMAGE, restart: 'no', command: exits code-137 137}
