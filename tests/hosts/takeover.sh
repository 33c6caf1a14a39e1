#!/usr/bin/env bash
# A takeover keeps the image that Compose ran on another node, and retires every
# container. An undo restores names and restart policies, and status reports a container that returns.
# Needs: --hosts 2 --images busybox
# shellcheck source=tests/hosts/prelude.bash
. "$(dirname "$0")/prelude.bash"

build() { printf 'FROM busybox:debian\nRUN echo %s >/release\n' "$1" | docker build -q -t ledger -; }
composes() { on 2 docker ps -q --filter label=com.docker.compose.config-hash "$@"; }
settings() { composes -a | on 2 xargs docker inspect -f '{{.Name}} {{.HostConfig.RestartPolicy}} {{.State.Status}}' | sort; }
is_reported() { flocker status --json | grep -q compose-running; }
is_quiet() { ! is_reported; }
has_release() { [ "$(flocker exec -T app cat /release)" = "$1" ]; }
cat >compose.yaml <<'YAML'
x-base: &base {image: ledger, stop_grace_period: 1s, command: [sleep, '9999']}
services:
  app: {<<: *base, restart: always, container_name: ledger, volumes: ['data:/data']}
  cache: {<<: *base, restart: unless-stopped}
  worker: {<<: *base, restart: 'on-failure:3'}
volumes: {data: }
YAML
echo "services: {cache: {healthcheck: {test: [CMD, 'false']}}}" >broken.yaml
docker save busybox:debian | on 2 docker load
setup build older
setup on 2 build running
setup on 2 "$COMPOSE_BIN" up -d
setup on 2 build newer
setup on 2 docker create --name backup -v project_data:/data busybox:debian

before=$(settings)
refute "an unhealthy service fails the takeover" flocker deploy --take-over -f compose.yaml -f broken.yaml --timeout 12s
equal "the undo restores names and policies" "$before" "$(settings)"

flocker deploy --take-over --wait --timeout 90s 2>&1 | tee said
equal "the takeover succeeds" 0 "${PIPESTATUS[0]}"
check "it lists the neighbour" grep -q 'backup on host-2 mounts Docker volume project_data' said
check "the image is the one that ran" has_release running
equal "the tag is unchanged" newer "$(on 2 docker run --rm ledger cat /release)"
check "the name leads to the new container" soon 15 on 2 docker exec ledger cat /release
setup restart_docker 2
check "the service outlasts Docker's restart" soon 60 has_release running
equal "Docker starts none of Compose's containers" "" "$(composes)"
check "status takes none of ours for Compose's" is_quiet
setup on 2 docker start project-cache-1-before-flocker
check "status reports a container that returns" soon 30 is_reported
setup on 2 docker stop project-cache-1-before-flocker
check "until it is stopped" soon 30 is_quiet
setup flocker down
setup flocker volume export data --to-docker project_data --node host-2
setup on 2 "$COMPOSE_BIN" up -d --force-recreate
equal "the way back restores names and policies" "$before" "$(settings)"
