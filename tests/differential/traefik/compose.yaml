x-undrained: &undrained {placement: {constraints: [node.hostname == host-1]}}
services:
  traefik:
    image: traefik:debian
    command:
      - --providers.docker=true
      - --providers.docker.exposedbydefault=false
      - --entrypoints.web.address=:80
      - --global.checknewversion=false
    ports: ['$PORT1:80']
    volumes: ['$DOCKER_SOCKET:/var/run/docker.sock:ro']
    deploy: *undrained
  web:
    image: $IMAGE
    command: reflect web
    expose: [80]
    deploy: {replicas: 3}
    labels:
      - traefik.enable=true
      - traefik.http.routers.web.rule=PathPrefix(`/`)
      - traefik.http.routers.web.entrypoints=web
  client:
    image: $IMAGE
    deploy: *undrained
    command:
      - sh
      - -c
      - |
        gate begin
        note begun
        until is-open end; do fetch traefik; sleep 0.05; done >/tmp/pages
        exec idle failures $$(grep -cvx web /tmp/pages)
