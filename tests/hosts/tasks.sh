#!/bin/bash
# A script without a restart policy runs once, and a dependant that is slow to stop delays no other project.
# Needs: --images busybox
# shellcheck source=tests/hosts/prelude.bash
. "$(dirname "$0")/prelude.bash"

# deploy NAME GRACE [SERVICE]: a project whose application uses all of its grace period.
deploy() {
  flocker deploy - --project-name "$1" <<YAML
x-base: &base
  image: busybox:debian
  stop_grace_period: 200ms
  deploy: {placement: {constraints: [node.hostname == host-1]}}
services:
  $1-db: {<<: *base, command: [sleep, '9999'], volumes: ['$1-data:/data']}
  $1-app: {<<: *base, command: [sleep, '9999'], stop_grace_period: $2, volumes: ['$1-cache:/cache'], depends_on: [$1-db]}
  ${3:-}
volumes: {$1-data: , $1-cache: }
YAML
}
container() { on 1 docker ps --quiet --filter "label=com.docker.compose.service=$1" | tail -n 1; }
in_state() { flocker service ls --json | jq -e --arg name "$1" --arg state "$2" 'any(.services[]; .name == $name and .state == $state)'; }
is_replaced() { in_state "$1" running && ! on 1 docker ps --quiet | grep -qx "$2"; }
is_restarting() { on 1 flocker events | grep -q "restarting service $1"; }
rows() { flocker exec -p chat -T chat-db grep -c payment /data/rows </dev/null; }
has_rows() { [ "$(rows)" = "$1" ]; }

setup deploy batch 100s
setup deploy chat 200ms "import: {<<: *base, command: [sh, -c, 'echo payment >>/data/rows; exit 1'], volumes: ['chat-data:/data']}"
for service in batch-app chat-app; do setup soon 60 in_state "$service" running; done
check "the script has failed" soon 30 in_state import failed
equal "it has run once" 1 "$(rows)"

slow=$(container batch-app) quick=$(container chat-app)
for project in batch chat; do setup flocker snapshot create "$project-data" --name earlier; done
setup flocker snapshot rollback batch-data earlier --yes
setup soon 30 is_restarting batch-app
setup flocker snapshot rollback chat-data earlier --yes
check "the other project's application restarts" soon 40 is_replaced chat-app "$quick"
check "while the slow one is still stopping" on 1 docker kill "$slow"
equal "the rollback has not run the script" 1 "$(rows)"

flocker service restart import
check "a restart does" soon 30 has_rows 2

setup flocker deploy - --project-name tunnel <<'YAML'
x-base: &base
  image: busybox:debian
  stop_grace_period: 200ms
  deploy: {placement: {constraints: [node.hostname == host-1]}}
services:
  vpn: {<<: *base, command: [sleep, '9999'], restart: always}
  upload: {<<: *base, command: [sleep, '9999'], network_mode: 'service:vpn'}
YAML
setup soon 60 in_state upload running
crashed=$(container vpn)
setup on 1 docker kill "$crashed"
check "a service that has crashed restarts" soon 40 is_replaced vpn "$crashed"
check "the task in its network does not" soon 40 in_state upload failed

# An instance that finds another's file exits with 9, and each needs a second attempt.
setup flocker deploy - --project-name several <<'YAML'
x-base: &base
  image: busybox:debian
  scale: 2
  deploy: {placement: {constraints: [node.hostname == host-1]}}
services:
  retried:
    <<: *base
    restart: on-failure:1
    command: [sh, -c, 'test -e /done && exit 9; test -e /tried && touch /done && exit 0; touch /tried; exit 1']
  limited: {<<: *base, restart: 'on-failure:1', command: [sh, -c, 'exit 1']}
  member: {<<: *base, command: [sh, -c, 'exit 0'], volumes: [/data]}
YAML
has_ends() { [ "$(on 1 flocker events | grep -c "instance of $1 exited with code $2")" = "$3" ]; }
check "each instance is retried on its own files until it succeeds" soon 60 in_state retried completed
check "attempts are limited" soon 60 in_state limited failed
for member in member-1 member-2; do check "$member of a set ends" soon 60 in_state "$member" completed; done
setup flocker service scale retried 3
check "an added instance starts without the files of the others" soon 60 has_ends retried 0 3
