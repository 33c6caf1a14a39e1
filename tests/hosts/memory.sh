#!/bin/bash
# What servers hold in memory survives a failover: Redis is asked to save, and a container that has lost its volume
# saves into the branch, without a network. One that could reach anything else is killed.
# Needs: --hosts 3 --images busybox,redis
# shellcheck source=tests/hosts/prelude.bash
. "$(dirname "$0")/prelude.bash"

cat >redis.conf <<'CONF'
port 0
unixsocket /tmp/redis.sock
rename-command CONFIG ""
rename-command BGSAVE keep-it
user default off
user admin on >sesame ~* +@all
CONF
cat >compose.yaml <<'YAML'
name: queue
x-second: &second {placement: {x-flocker: {prefer: [node.hostname == host-2]}}}
x-redis: &redis {image: 'redis:debian', restart: unless-stopped, deploy: *second}
x-notes: &notes
  image: busybox:debian
  restart: unless-stopped
  deploy: *second
  expose: [80]
  command:
    - sh
    - -c
    - |
      trap 'cat /sys/class/net/eth0/operstate >/data/exit; sleep 1; exit' TERM
      echo started >/data/start; busybox httpd -h /data
      while :; do sleep 0.2; done
services:
  stock: {<<: *redis, command: redis-server --protected-mode no, volumes: ['stock:/data']}
  locked:
    <<: *redis
    command: [sh, -c, 'exec redis-server --port 7000 --requirepass "$$KEY"']
    environment: {KEY: sesame}
    expose: [7000]
    volumes: ['locked:/data']
  hardened:
    <<: *redis
    command: redis-server /etc/redis.conf
    healthcheck: {test: [CMD, sh, -c, 'test -S /tmp/redis.sock'], interval: 1s}
    volumes: ['hardened:/data', './redis.conf:/etc/redis.conf:ro']
  cache: {<<: *redis, command: [redis-server, --protected-mode, 'no', --save, ''], volumes: ['cache:/data']}
  notes: {<<: *notes, volumes: ['notes:/data']}
  router: {<<: *notes, cap_add: [NET_ADMIN], volumes: ['router:/data']}
volumes: {stock: , locked: , hardened: , cache: , notes: , router: }
YAML

# ask SERVICE WORD...
ask() {
  local options=()
  [ "$1" != locked ] || options=(-p 7000 --pass sesame --no-auth-warning)
  [ "$1" != hardened ] || options=(-s /tmp/redis.sock --user admin --pass sesame --no-auth-warning)
  flocker exec -T "$1" redis-cli "${options[@]}" "${@:2}" </dev/null
}
all_run_on() { flocker status --json | jq -e --arg nodes "$1" 'all(.services[]; .state == "running" and (.node | test($nodes)))'; }
is_replicated() { flocker status --json | jq -e 'all(.volumes[]; .can_fail_over and .unsaved == null and all(.replicas[]; .acked))'; }
has_dump() { flocker snapshot browse "$1" newest | grep -q dump.rdb; }
branch() { flocker status --json | jq -er --arg name "$1" '.volumes[] | select(.name | endswith($name)) | .branches[0].name'; }
in_branch() { flocker snapshot browse "$1" "$(branch "$1")" "$2"; }
has_stepped_down() { [ -z "$(on 2 docker ps --quiet --filter label=org.flocker.service)" ]; }

setup flocker deploy --wait --timeout 240s
setup soon 60 all_run_on host-2
for service in stock locked hardened cache; do setup ask "$service" rpush jobs first second; done
for service in stock locked hardened; do check "$service is asked to save" soon 40 has_dump "$service"; done
setup flocker snapshot create cache
refute 'a cache is left alone' has_dump cache
setup on 2 docker exec --detach "$(on 2 docker ps --quiet --filter name=notes)" \
  sh -c 'until grep -q down /sys/class/net/eth0/operstate; do sleep 0.2; done; touch /data/exec'
setup soon 120 is_replicated

setup ip link set cable1 down
setup soon 180 all_run_on 'host-[13]'
for service in stock locked hardened; do equal "$service has its jobs after the failover" 2 "$(ask "$service" llen jobs)"; done
setup ip link set cable1 up
setup soon 120 has_stepped_down
check 'the old master keeps a branch' soon 60 branch notes
equal 'it has what the service saved on exit, without a network' down "$(in_branch notes exit)"
refute 'a command of exec does not resume with it' in_branch notes exec
refute 'a container that could enable its network again is killed' in_branch router exit
