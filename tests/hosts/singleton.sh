#!/bin/bash
# A scheduler never runs twice. Its node freezes it when it is cut off, before another node starts the successor.
# Needs: --hosts 3 --images busybox
# shellcheck source=tests/hosts/prelude.bash
. "$(dirname "$0")/prelude.bash"

cat >compose.yaml <<'YAML'
name: billing
services:
  beat:
    image: busybox:debian
    command: [sh, -c, 'while sleep 0.2; do echo charging; done']
    restart: always
    stop_grace_period: 1s
    deploy: {placement: {x-flocker: {prefer: [node.hostname == host-2]}}}
YAML

container() { on "$1" docker ps --quiet --filter name=beat; }
# charges N...: when the scheduler has worked on these hosts, in order.
charges() {
  for host in "$@"; do
    for id in $(container "$host"); do on "$host" docker logs --timestamps "$id"; done
  done | cut -d' ' -f1 | sort
}
works_on() { [ -n "$(charges "$@")" ]; }
is_gone_from() { [ -z "$(container "$1")" ]; }
is_frozen() { on 2 flocker status --json | jq -e '.services[0].state == "frozen"'; }

setup flocker deploy --wait --timeout 60s
setup soon 30 works_on 2
setup soon 60 flocker status --check

setup ip link set cable1 down
check "a successor starts" soon 30 works_on 1 3
check "the node that is cut off shows its instance as frozen" soon 30 is_frozen
last=$(charges 2 | tail -n 1) first=$(charges 1 3 | head -n 1)
check "it last worked before its successor did" test "${last:-never}" \< "$first"

successor=$(container 1)$(container 3)
setup ip link set cable1 up
check "the frozen instance is removed when its node returns" soon 60 is_gone_from 2
setup soon 60 flocker status --check
equal "and the successor stays" "$successor" "$(container 1)$(container 2)$(container 3)"
