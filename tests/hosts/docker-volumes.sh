#!/usr/bin/env bash
# Docker's tools see a project's data or fail, do not remove it, and start no writer without a lease.
# Needs: --hosts 2 --images busybox
# shellcheck source=tests/hosts/prelude.bash
. "$(dirname "$0")/prelude.bash"

run() { docker run --rm --network none "$1" "$2" busybox:debian sh -c "$3"; }
says() { "${@:2}" 2>&1 | tee said; grep -q "$1" said; }
copied() { docker cp "project-db-1:$1" - | tar -xO; }
is_reported() { flocker status --json | grep -q volume-shadowed; }
is_quiet() { ! is_reported; }
is_unregistered() { docker events --since 1 --until 0s -f volume=project_media | tail -1 | grep destroy; }
is_gone() { ! docker inspect "$1"; }
cat >compose.yaml <<'YAML'
x-base: &base {image: 'busybox:debian', stop_grace_period: 1s, command: [sleep, '9999'], restart: always}
services:
  db: {<<: *base, working_dir: /data, volumes: ['data:/data']}
volumes: {data: }
YAML
docker save busybox:debian | on 2 docker load
setup "$COMPOSE_BIN" up -d
setup docker exec project-db-1 sh -c 'echo old >row'
setup flocker deploy --take-over --wait --timeout 90s
setup docker exec project-db-1 sh -c 'echo new >row'
refute "the old volume cannot be read" run -v project_data:/x :
old=$(docker volume inspect -f '{{.Mountpoint}}' project_data)
setup mv "$old-before-flocker" "$old"
equal "its files are unchanged" old "$(run -v project_data:/x 'cat /x/row')"
check "status reports that it was mounted" soon 20 is_reported
check "Compose removes what is its own" "$COMPOSE_BIN" down -v
equal "the name then leads to the data" new "$(run -v project_data:/x 'busybox tar -C /x -c row' | tar -xO)"
check "the report ends" soon 20 is_quiet
check "a write fails" says Read-only run -v project_data:/x 'echo bad >/x/row'
check "another node names the master" says 'is on host-1' on 2 run -v project_data:/x :
check "docker volume rm is refused" says 'belongs to' docker volume rm project_data
echo "services: {rival: {image: 'busybox:debian', command: [touch, /x/bad], volumes: ['data:/x']}}
volumes: {data: }" >rival.yaml
check "Compose cannot write" says Read-only "$COMPOSE_BIN" -f rival.yaml up
"$COMPOSE_BIN" -f rival.yaml down -v
docker volume prune -f
equal "the data is unharmed" row "$(docker exec project-db-1 ls)"

echo 'root:x:0:' >group
sed -i "s|'data:/data'|&, 'media:/data/media', './group:/etc/group'|; s|{data: }|{data: , media: }|" compose.yaml
sed -i "/^services/a\  alone: {<<: *base, network_mode: none, deploy: {placement: {constraints: [node.hostname==host-1]}}}" compose.yaml
setup flocker deploy --wait --timeout 90s
setup docker exec project-db-1 sh -c 'echo photo >media/a'
setup docker run -d --name reader --network none -v project_media:/x busybox:debian sleep 999
check "docker cp from a reader" docker cp reader:/x/a a
check "a reader does not hold up a move" flocker move db --to host-2
equal "it still reads its part of the group" photo "$(docker exec reader cat /x/a)"
docker rm -f reader
check "Docker keeps no record of the name" soon 20 is_unregistered
equal "no snapshot stays mounted" "" "$(find "$(host_directory 1)" -maxdepth 3 -path '*/docker-snapshots/*')"
check "the container was a standby" says 'flocker-starts/[^ ]*/0' on 2 docker inspect -f '{{.Mounts}}' project-db-1
equal "docker cp" 'new photo root:x:0:' "$(for path in /data/row /data/media/a /etc/group; do on 2 copied $path; done | xargs)"
check "docker cp writes" on 2 docker cp a project-db-1:/data/b
equal "--volumes-from" photo "$(on 2 run --volumes-from project-db-1 'cat /data/b')"
setup on 2 docker stop project-db-1
equal "a backup of a stopped container" photo "$(on 2 run -v project_data:/x 'cat /x/b')"
check "docker start" on 2 docker start project-db-1
check "its command runs again" soon 20 on 2 docker exec project-db-1 grep -qx sleep /proc/1/comm
equal "on its data" photo "$(on 2 docker exec project-db-1 cat /proc/1/cwd/b)"

# As Watchtower does, but without the labels by which the agent would remove the copy.
id=$(docker inspect -f '{{.Id}}' project-alone-1)
docker inspect "$id" | jq '.[0] | .Config + {HostConfig, Labels: {}}' >copy.json
setup curl -fsS --unix-socket "${DOCKER_HOST#unix://}" --json @copy.json 'http://docker/containers/create?name=copy'
setup flocker down
setup soon 30 is_gone "$id"
check "a copy of a container does not start" says 'permit' docker start copy
equal "a backup after down" new "$(on 2 run -v project_data:/x 'cat /x/row')"
check "the cluster's name is not removed either" says 'belongs to' docker volume rm data
check "the way back" soon 20 flocker volume export data --to-docker project_data --node host-1
equal "Docker has its own volume again" new "$(run -v project_data:/x 'touch /x/c && cat /x/row')"
