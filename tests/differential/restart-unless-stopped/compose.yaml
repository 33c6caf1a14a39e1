services:
  code-0: {image: $IMAGE, restart: 'unless-stopped', command: exits code-0 0}
  code-134: {image: $IMAGE, restart: 'unless-stopped', command: exits code-134 134}
