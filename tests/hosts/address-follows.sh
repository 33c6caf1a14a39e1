#!/usr/bin/env bash
# A floating address goes to the node that serves its routes, but not while that would cut a connection.
# Needs: --hosts 3 --images python
# shellcheck source=tests/hosts/prelude.bash
. "$(dirname "$0")/prelude.bash"

cp "$(dirname "$0")/trusted/peer.py" .
cat >compose.yaml <<'END'
name: site
services:
  server:
    image: python:debian
    command: [python3, /peer.py, serve]
    volumes: ['./peer.py:/peer.py:ro']
    ports: ['7001:7000']
    stop_grace_period: 1s
    deploy: {placement: {constraints: ['node.hostname==${NODE}']}}
END
holder() { flocker --json address ls | jq -r '.addresses[0].node'; }
is_held_by() { [ "$(holder)" = "$1" ]; }
setup flocker address add 10.77.0.100
setup soon 20 eval 'holder | grep host-'
first=$(holder)
other=$(printf 'host-%s\n' 1 2 3 | grep -vx "$first" | tail -n 1)
NODE=$other setup flocker deploy --wait --timeout 60s

python3 peer.py talk 10.77.0.100 7001 18 >longest &
client=$!
sleep 16
equal 'it stays while a connection is open' "$first" "$(holder)"
check 'that connection is not cut' wait $client
check 'it follows once none is open' soon 20 is_held_by "$other"
check 'it answers there' python3 peer.py talk 10.77.0.100 7001 0.1
