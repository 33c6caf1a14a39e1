services:
  migrate: {image: $IMAGE, command: [sh, -c, 'note order migrating; gate finish; note order migrated']}
  seed:
    image: $IMAGE
    command: [sh, -c, 'echo seeds >/data/file; note order seeded']
    volumes: ['data:/data']
    depends_on: {migrate: {condition: service_completed_successfully}}
  app:
    image: $IMAGE
    command: [sh, -c, 'exec idle order found $$(cat /data/file)']
    volumes: ['data:/data']
    depends_on: {seed: {condition: service_completed_successfully}}
volumes:
  data:
