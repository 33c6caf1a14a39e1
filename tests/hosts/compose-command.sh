#!/bin/bash
# `flocker compose` keeps Compose's meanings when the containers are on other nodes, and reports failures.
# Needs: --hosts 2 --images busybox
# shellcheck source=tests/hosts/prelude.bash
. "$(dirname "$0")/prelude.bash"

echo first >conf
cat >compose.yaml <<'YAML'
name: my_shop
x-common: &common
  image: busybox:debian
  command: [sh, -c, 'trap "echo reloaded" HUP; trap "sleep 3; exit 7" TERM; seq 1200; while :; do sleep 0.2; done']
  stop_grace_period: 1s
services:
  db:
    <<: *common
    volumes: ['data:/data', './conf:/conf:ro']
    deploy: {placement: {constraints: [node.hostname == host-2]}}
  web_app: {<<: *common, restart: always, depends_on: [db], deploy: {replicas: 2}}
  test: {image: 'busybox:debian', command: [sh, -c, 'echo tested; exit 5'], profiles: [extra]}
  broken: {image: 'busybox:debian', command: [/absent], profiles: [extra]}
volumes: {data: }
YAML
compose() { timeout 60 flocker compose --progress quiet "$@"; }
states() { compose ps -a --format '{{.Service}}:{{.State}}:{{.ExitCode}}' "$@" | xargs; }
has_reloaded() { [ "$(compose logs --tail 1 web_app | grep -c reloaded)" = 2 ]; }

setup compose create
equal "create starts nothing" "db:created:0 web_app:created:0 web_app:created:0" "$(states)"
check "up --no-deps" compose up -d --no-deps web_app
equal "the dependency stays down" db:created:0 "$(states db)"
setup compose up -d
check "ps -q gives Docker's id" on 2 docker exec "$(compose ps -q db)" touch /data/row /mark
equal "all lines of all replicas" 2400 "$(compose logs web_app | grep -c '^web_app-[12]  | ')"
check "the plain command warns of a cut log" grep -q 'tail all' <(flocker logs db 2>&1)
compose kill -s HUP web_app
check "a signal reaches every replica" soon 10 has_reloaded

compose stop -t 20 db
equal "stop -t extends the grace period" db:exited:7 "$(states db)"
check "deploy warns of a stopped service" grep -q 'stays stopped' <(flocker deploy 2>&1)
check "up after stop" compose up --wait db
check "the container keeps its files" compose exec db sh -c 'test -e /mark'
compose up -d --force-recreate db
check "--force-recreate keeps only the volume" compose exec db sh -c 'test -e /data/row -a ! -e /mark'
before=$(compose ps -q db)
compose up -d
equal "the next up recreates nothing" "$before" "$(compose ps -q db)"
echo second >conf
compose restart db
equal "restart shows an edited file" second "$(compose exec db cat /conf)"
refute "a service with a volume is not scaled" compose up -d --scale db=2
compose up -d --scale web_app=3 && compose up -d
equal "up resets the number of replicas" 2 "$(compose ps -q web_app | wc -l)"

for run in first second; do
  compose up --exit-code-from test test >output
  equal "--exit-code-from, $run run" "5 1" "$? $(grep -c '| tested' output)"
done
compose up -d broken
equal "a container that cannot start fails up" 1 $?
check "rm" compose rm -fs test broken

compose kill web_app
equal "kill" "web_app:exited:137 web_app:exited:137" "$(states web_app)"
equal "stopped replicas have logs" 2 "$(compose logs -f -n 1 web_app | wc -l)"
timeout --foreground --preserve-status -s INT 10 flocker compose up >output
equal "Ctrl-C stops an attached up" "130 " "$? $(compose ps -q)"
check "down of one service" compose down -v web_app
check "start" compose start
check "another service's volume is kept" compose exec db sh -c 'test -e /data/row'
check "down" compose down -v -t 0
equal "nothing is left" "" "$(states)$(flocker volume ls -q)$(on 2 docker ps -aq -f name=my_shop)"
