services:
  migrate: {image: $IMAGE, command: [sh, -c, 'note migrate; is-open repair || exit 137']}
  app: {image: $IMAGE, command: idle app, depends_on: {migrate: {condition: service_completed_successfully}}}
