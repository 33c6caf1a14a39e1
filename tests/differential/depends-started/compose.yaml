services:
  db: {image: $IMAGE, command: idle, expose: [5432], healthcheck: {test: 'false', interval: 5s, retries: 200}}
  brief: {image: $IMAGE, restart: 'no', command: exits brief 1}
  after-unready: {image: $IMAGE, command: idle after-unready, depends_on: [db]}
  after-failed: {image: $IMAGE, command: idle after-failed, depends_on: [brief]}
