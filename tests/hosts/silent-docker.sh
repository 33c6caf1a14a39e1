#!/bin/bash
# A restart while Docker does not respond leaves a service running, and happens once Docker is back.
# Needs: --hosts 2 --images busybox
# shellcheck source=tests/hosts/prelude.bash
. "$(dirname "$0")/prelude.bash"

cat >compose.yaml <<'EOF'
services:
  stateful:
    <<: &server
      image: busybox:debian
      init: true
      command:
        - sh
        - -c
        - |
          mkdir -p /www
          # This much data outside a volume keeps an instance on its node.
          head -c 20000000 /dev/zero >/www/data
          cat /proc/sys/kernel/random/uuid >/www/index.html
          exec httpd -f -h /www
      stop_grace_period: 1s
    ports: ['8001:80']
    volumes: ['data:/data']
    deploy: {placement: {constraints: [node.hostname==host-1]}}
  stateless:
    <<: *server
    ports: ['8002:80']
    deploy: {update_config: {order: stop-first}}
volumes: {data: }
EOF
declare -A ports=([stateful]=8001 [stateless]=8002) before
instance() { curl -fsS --noproxy '*' --max-time 5 "http://10.77.0.1:${ports[$1]}/"; }
is_new() {
  local now
  now=$(instance "$1") && [ "$now" != "${before[$1]}" ]
}
status_says() { flocker status | grep -qi "$1"; }

setup flocker deploy --wait
for service in "${!ports[@]}"; do before[$service]=$(setup instance "$service"); done
setup soon 60 status_says 'stateless.*/www'
dockerd=$(pgrep -of "^dockerd .*$(host_directory 1)/docker ")
setup kill -STOP "$dockerd"
check "status reports the silent Docker" soon 60 status_says 'docker.*not respond'
for service in "${!ports[@]}"; do
  refute "the restart of $service does not report success" timeout 20 flocker service restart "$service"
  equal "$service still serves" "${before[$service]}" "$(instance "$service")"
done
# Its launcher has stopped with it.
setup kill -CONT "$dockerd" "$(($(ps -o ppid= -p "$dockerd")))"
for service in "${!ports[@]}"; do check "$service restarts once Docker is back" soon 60 is_new "$service"; done
