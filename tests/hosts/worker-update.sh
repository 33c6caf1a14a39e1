#!/bin/bash
# A worker has no port, and fetches its work. What it has stored stays when its update is rolled back.
# Its previous version starts again only if it has a restart policy.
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
has_failed() { flocker service ls --json | jq -e 'any(.services[]; .name == "worker" and .state == "failed")'; }
setup deploy 1
refute "the update fails" deploy 2
check "the wait says that the data stays" grep -q 'its data stays' said
check "and that the previous version is not started" grep -q 'is not started again' said
check "the worker has ended" soon 60 has_failed
setup flocker service restart worker
check "a restart runs the previous version" soon 60 runs_first
check "it has the result" flocker exec -T worker busybox test -e /data/result </dev/null

setup sed -i '/environment:/a\    restart: always' compose.yaml
setup deploy 1
refute "with a restart policy, the update fails too" deploy 2
check "and the previous version runs unasked" soon 60 runs_first

cat >compose.yaml <<'YAML'
services:
  import:
    image: busybox:debian
    environment: [VERSION]
    stop_grace_period: 1s
    command: [sh, -c, 'if [ $$VERSION = 2 ]; then sleep 2; exit 1; fi; exec sleep 9999']
    deploy: {placement: {constraints: [node.hostname == host-1]}}
YAML
export COMPOSE_PROJECT_NAME=once
setup deploy 1
refute "the update of a task without a volume fails" deploy 2
sleep 5
equal "each version has started once" 2 "$(grep -c 'started an instance service=import' "$(host_directory 1)/agent.log")"
