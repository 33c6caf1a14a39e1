#!/bin/bash
# An update that writes, however little, or logs, is left to finish. One whose only activity comes from its health check
# fails. A broken one that keeps logging can be given up with the command that status shows.
# Needs: --images busybox
# shellcheck source=tests/hosts/prelude.bash
. "$(dirname "$0")/prelude.bash"

cat >compose.yaml <<'YAML'
services:
  app:
    image: busybox:debian
    environment: [WORK]
    stop_grace_period: 1s
    command:
      - sh
      - -c
      - |
        cd /data; rm -f usable
        httpd -f -vv -h /data &
        if [ -n "$$WORK" ]; then
          for step in $$(seq 80); do eval "$$WORK"; sleep 1; done
        fi
        touch usable; exec sleep 9999
    healthcheck:
      test: 'dd if=/dev/zero of=/tmp/noise bs=64k count=64; wget -qO /dev/null http://127.0.0.1/usable'
      interval: 2s
      start_period: 5s
    expose: [80]
    volumes: ['data:/data']
volumes: {data: }
YAML

deploy() { WORK=$2 flocker deploy -p "$1" --wait --timeout "${3:-200s}" >"$1.said" 2>&1; }
# The service of the first project is named without a prefix.
for project in broken writes logs idle; do setup deploy "$project" ''; done

deploy writes 'echo >>rows' & writes=$!
deploy logs 'echo converting a table' & logs=$!
deploy idle 'sleep 9999' & idle=$!
refute "a wait for a broken version times out" deploy broken 'touch damage; while sleep 1; do echo private-words; done' 75s
check "it says that the update goes on" grep -q 'goes on; to give up' broken.said
flocker status >shown
check "status names the sign" grep -q 'service app .*signs of work (log lines)' shown
refute "neither quotes the log" grep -q private-words shown broken.said
read -ra give_up < <(grep -om 1 'flocker rollback /app --data' shown)
check "its command gives the update up" "${give_up[@]:-false}" --yes
check "the old version has its own data" flocker exec -p broken -T app busybox test ! -e /data/damage </dev/null

check "a migration that appends a byte a second finishes" wait "$writes"
check "the wait says what it is doing" grep -q 'signs of work (writes)' writes.said
check "a migration that only logs finishes" wait "$logs"
refute "an update that only answers its check fails" wait "$idle"
check "it fails after a minute" grep -q 'not ready after 60s' idle.said
