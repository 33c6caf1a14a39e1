#!/bin/bash
# A rebalance carries what containers have written outside their volumes.
# Needs: --hosts 3 --images busybox
# shellcheck source=tests/hosts/prelude.bash
. "$(dirname "$0")/prelude.bash"

cat >compose.yaml <<'YAML'
services:
  db: {image: 'busybox:debian', command: [sleep, '9999'], restart: always, stop_grace_period: 1s, volumes: ['data:/data']}
volumes: {data: }
YAML

projects=(one two three)
for host in 2 3; do setup flocker node cordon "host-$host"; done
for project in "${projects[@]}"; do
  setup flocker deploy -p "$project" --wait --timeout 120s --quiet
  setup flocker exec -p "$project" -T db sh -c "echo $project >/own"
done
for host in 2 3; do setup flocker node uncordon "host-$host"; done

has_spread() { flocker rebalance && [ "$(on 1 docker ps --quiet --filter label=com.docker.compose.service=db | wc -l)" -lt 3 ]; }
check "a service leaves the first node" soon 90 has_spread
for project in "${projects[@]}"; do
  equal "$project has its file" "$project" "$(flocker exec -p "$project" -T db cat /own)"
done
