#!/bin/bash
# A worker has no port, and fetches its work. What it has stored stays when its update is rolled back.
# Needs: --images busybox
# shellcheck source=tests/hosts/prelude.bash
. "$(dirname "$0")/prelude.bash"

cat >compose.yaml <<'YAML'
services:
  queue:
    image: busybox:debian
    stop_grace_period: 1s
    command: [httpd, -f]
    expose: [80]
  worker:
    image: busybox:debian
    environment: [VERSION]
    stop_grace_period: 1s
    command:
      - sh
      - -c
      - |
        if [ $$VERSION = 2 ]; then
          sleep 60 | nc queue 80 &
          touch /data/result; sleep 4; exit 1
        fi
        exec sleep 9999
    deploy: {update_config: {monitor: 10s}}
    volumes: ['data:/data']
volumes: {data: }
YAML

deploy() { VERSION=$1 flocker deploy --wait --timeout 90s >said 2>&1; }
runs_first() { flocker exec -T worker env </dev/null | grep -qx VERSION=1; }
setup deploy 1
refute "the update fails" deploy 2
check "the wait says that the data stays" grep -q 'its data stays' said
check "the previous version runs" soon 60 runs_first
check "it has the result" flocker exec -T worker busybox test -e /data/result </dev/null
