x-report: &report
  image: $IMAGE
  entrypoint: [sh, -c, 'note $$0 $$(env | cut -d = -f 1 | grep -v ^FLOCKER_ | sort); exec serve $$1 up']
services:
  web: {<<: *report, command: web 8300, ports: ['$PORT1:8300'], links: [db, 'db:database']}
  db: {<<: *report, command: db 5432, expose: [5432], volumes: [/data]}
