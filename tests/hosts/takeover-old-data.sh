#!/usr/bin/env bash
# After a takeover, an unchanged backup script reads the current data or fails, and the way back to Compose works.
# Needs: --hosts 1 --images busybox
# shellcheck source=tests/hosts/prelude.bash
. "$(dirname "$0")/prelude.bash"

read_volume() { docker run --rm --network none -v project_data:/data busybox:debian cat /data/row; }
mount_volume() { docker run --rm --network none -v project_data:/data busybox:debian sh -c :; }
cat >compose.yaml <<'YAML'
services:
  db:
    image: busybox:debian
    command: [sleep, '9999']
    stop_grace_period: 1s
    volumes:
      - data:/data
      - {type: bind, source: ./uploads, target: /uploads, bind: {create_host_path: false}}
      - ./db.conf:/db.conf
volumes: {data: }
YAML
mkdir uploads
echo settings >db.conf
setup "$COMPOSE_BIN" up -d
setup docker exec project-db-1 sh -c 'echo old | tee /data/row >/uploads/row'
setup mount_volume
setup flocker deploy --take-over --wait --timeout 120s
setup flocker exec -T db sh -c 'echo new | tee /data/row >/uploads/row'

refute "a container cannot mount the old volume" mount_volume
refute "the old directory cannot be archived" tar -cf ../uploads.tar ./uploads
equal "the old directory is kept outside the project" old "$(cat ../project-before-flocker/uploads/row)"
equal "the configuration stays" settings "$(cat db.conf)"
setup restart_docker 1
refute "Docker's restart does not bring an empty volume" mount_volume
setup flocker deploy --wait --timeout 120s
equal "the next deployment keeps the data" new "$(flocker exec -T db cat /uploads/row)"

setup flocker down
setup flocker volume export data --to-docker project_data
setup flocker volume export ./uploads --to ./uploads
setup "$COMPOSE_BIN" up -d --force-recreate
equal "Compose gets the current data" "new new" "$(docker exec project-db-1 cat /data/row /uploads/row | xargs)"

setup flocker down --volumes --yes
for path in ./uploads ./db.conf; do setup flocker volume rm "$path" --yes; done
setup flocker deploy --take-over --wait --timeout 120s
setup flocker exec -T db sh -c 'echo newest >/data/row'
setup docker rm project-db-1-before-flocker
setup docker volume rm project_data
equal "without the old volume, the script reads the current data" newest "$(read_volume)"
