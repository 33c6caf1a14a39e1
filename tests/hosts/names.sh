#!/bin/bash
# Containers have Compose's names through updates, moves and collisions, and real Compose neither recreates
# them nor reaches their data. COMPOSE_V1 names docker-compose 1, if it is not /usr/bin/docker-compose.
# Needs: --hosts 2 --images busybox
# shellcheck source=tests/hosts/prelude.bash
. "$(dirname "$0")/prelude.bash"
export COMPOSE_PROJECT_NAME=my_shop TAG=1
cat >compose.yaml <<'Y'
x-base: &base
  image: busybox:debian
  command: [sh, -c, 'trap "exit 0" TERM; echo started $TAG; sleep 9999 & wait']
  restart: always
services:
  db: {<<: *base, container_name: sql, volumes: ['data:/data']}
  web: {<<: *base, deploy: {replicas: 2, placement: {constraints: [node.hostname==host-1]}}}
volumes: {data: }
Y
ours() { docker ps --filter label=org.flocker.start --filter "label=com.docker.compose.project=$COMPOSE_PROJECT_NAME" "$@"; }
named() { [ "$(ours --format '{{.Names}}' | sort | xargs)" = "$1" ]; }
has_data() { [ "$(docker exec sql cat /data/row)" = kept ]; }
deploy() { flocker deploy --wait --timeout 90s "$@"; }
all='my_shop-web-1 my_shop-web-2 sql'

setup "$COMPOSE_BIN" up -d
setup docker exec sql sh -c 'echo kept >/data/row'
setup deploy --take-over
check "a take-over passes the names on" soon 10 named "$all"
check "the name leads to the data" has_data
equal "replicas have their numbers" '1 1 2' "$(ours --format '{{.Label "com.docker.compose.container-number"}}' | sort | xargs)"
equal "the log driver is the daemon's" "$(docker info -f '{{.LoggingDriver}}')" "$(docker inspect -f '{{.HostConfig.LogConfig.Type}}' sql)"
equal "docker logs" 'started 1' "$(docker logs sql)"
check "flocker logs" grep -q 'started 1' <(flocker logs db)

before=$(ours -q)
refute "Compose cannot start its container on the old data" "$COMPOSE_BIN" up -d db
check "Compose starts the other containers that were kept" "$COMPOSE_BIN" up -d web
check "the data is unharmed" has_data
check "status reports them" soon 40 sh -c 'flocker status | grep -q web-1-before-flocker'
check "Compose removes its own containers" "$COMPOSE_BIN" down -v --remove-orphans
refute "Compose cannot start the project again" "$COMPOSE_BIN" up -d --force-recreate
echo 'services: {other: {image: "busybox:debian", command: [sleep, "0"]}}' >other.yaml
check "Compose looks for orphans" "$COMPOSE_BIN" -f other.yaml up -d --remove-orphans
"$COMPOSE_BIN" down -v --remove-orphans
deploy --take-over
equal "Compose and a second take-over leave ours alone, and start none" "$before" "$(docker ps -q)"

v1=${COMPOSE_V1:-/usr/bin/docker-compose}
if [[ $("$v1" version --short) = 1.* ]]; then
  "$v1" up -d --force-recreate
  check "version 1 looks for orphans" "$v1" -f other.yaml up -d --remove-orphans
  equal "version 1 recreates none of ours" "$before" "$(ours -q)"
  "$v1" down -v --remove-orphans
  check "the services start after its down" flocker compose start
  check "they have their names" soon 40 named "$all"
  check "its down -v leaves the data" soon 10 has_data
else
  echo "skipped: docker-compose 1 is not installed"
fi

TAG=2
check "an update" deploy
check "the name works straight after it" has_data
check "updated containers have the names" soon 20 named "$all"
check "a restart" flocker restart db
check "the restarted container has the name" has_data
check "a second project is told that the name is taken" grep "has the container_name 'sql'" <(deploy -p trial 2>&1)
check "the first project keeps it" has_data
flocker down -p trial

docker save busybox:debian | on 2 docker load
stranger=$(on 2 docker create --name sql busybox:debian sleep 1)
check "a taken name does not fail a move" flocker move db --to host-2
equal "the other container keeps it" "$stranger" "$(on 2 docker inspect -f '{{.Id}}' sql)"
check "the log says so" soon 5 sh -c 'flocker logs db | grep -q "name sql belongs"'
on 2 docker rm "$stranger"
check "the name is taken once it is free" soon 10 on 2 has_data
sed -i 's/container_name: sql/container_name: renamed/' compose.yaml
check "a new container_name" deploy
check "it applies" soon 10 on 2 named renamed
