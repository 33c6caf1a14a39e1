x-client: &client
  image: $IMAGE
  entrypoint: [sh, -c, 'exec idle $$0 $$(wget -q -O - web 2>&1)']
  depends_on: {web: {condition: service_healthy}}
services:
  web:
    image: $IMAGE
    command: serve 80 reached
    healthcheck: {test: [CMD, wget, -qO-, 127.0.0.1], interval: 2s, retries: 30}
  plain: {<<: *client, command: plain}
  init: {<<: *client, command: init, init: true}
  tty: {<<: *client, command: tty, tty: true}
  read-only: {<<: *client, command: read-only, read_only: true}
  user: {<<: *client, command: user, user: '1234', cap_drop: [ALL]}
  sidecar: {<<: *client, command: sidecar, network_mode: 'service:plain'}
