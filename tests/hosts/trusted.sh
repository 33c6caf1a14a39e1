#!/usr/bin/env bash
# On a trusted network, containers' packets and forwarded requests use VXLAN, and fall back to the tunnel without losing
# a connection. Elsewhere nothing crosses the network in plaintext.
# Needs: --hosts 3 --images python
# shellcheck source=tests/hosts/prelude.bash
. "$(dirname "$0")/prelude.bash"
helpers=$(dirname "$0")/trusted

cp "$helpers/peer.py" .
cat >compose.yaml <<'END'
name: site
x-base: &base {image: 'python:debian', command: [python3, /peer.py, serve], volumes: ['./peer.py:/peer.py:ro'], stop_grace_period: 1s}
services:
  client: {<<: *base, deploy: {placement: {constraints: [node.hostname==host-1]}}}
  server: {<<: *base, ports: ['7001:7000'], deploy: {placement: {constraints: [node.hostname==host-2]}}}
  stranger: {<<: *base, networks: [other], deploy: {placement: {constraints: [node.hostname==host-1]}}}
networks: {other: }
END
setup flocker deploy --wait --timeout 100s

from() { flocker exec -T "$1" python3 /peer.py "${@:2}"; }
forwarded() { python3 peer.py "$1" 10.77.0.3 7001 "${@:2}"; }
has_paths() { [ "$(flocker --json network ls | jq '[.paths[]? | select(.vxlan)] | length')" = "$1" ]; }
containers() { for n in 1 2 3; do on $n docker ps -q; done | sort | xargs; }
agent() { pgrep -of "^[^ ]*flocker up --name host-$1 .*${FLOCKER_SOCKET%/*/*}/"; }
inside() { nsenter --net --target "$(agent "$1")" -- "${@:2}"; }
# seen COMMAND...: whether the command's messages cross the network between two nodes in plaintext.
seen() { python3 "$helpers/capture.py" "$@"; }
plaintext() { echo "$(seen flocker exec -T client python3 /peer.py talk server 7000 0.3) $(seen python3 peer.py talk 10.77.0.3 7001 0.3)"; }

before=$(containers)
equal 'by default nothing is readable' 'no no' "$(plaintext)"
refute 'a public range is refused' flocker network trust 203.0.113.0/24
setup flocker network trust 10.78.0.0/24
check 'status says why a pair keeps the tunnel' grep -q 'host-1 and host-2 use the tunnel: the address of host-1' <(flocker status)
equal 'nothing is readable outside the trusted range' 'no no' "$(plaintext)"

from client talk server 7000 8 >early &
early=$!
check 'the command warns' grep -q 'not encrypted' <(flocker network trust 10.77.0.0/24)
check 'all pairs use VXLAN' soon 20 has_paths 3
check 'a connection that was open goes on' wait $early
equal 'packets and forwarded requests take it' 'yes yes' "$(plaintext)"
check 'no datagram is lost for its size' from client datagrams server 7000
address=$(from server address)
refute 'networks stay isolated' from stranger talk "$address" 7000 0.1
router=$(find "/proc/$(agent 1)/fd" -lname 'net:*' -exec nsenter --net={} ip link show tunnel \; -print 2>/dev/null | tail -n 1)
routers=$(nsenter --net="$router" ip -4 route show table all | grep -Eo '\b(24[89]|25[01])(\.[0-9]+){3}' | sort -u)
equal 'the routers have addresses' 3 "$(wc -l <<<"$routers")"
for own in $routers; do refute "a container cannot connect to router $own" from client connect "$own" 61901; done

for direction in INPUT OUTPUT; do
  from client talk server 7000 7 >direct &
  direct=$!
  forwarded talk 7 >proxied &
  proxied=$!
  sleep 2
  setup inside 2 iptables -I $direction -p udp --dport 4526 -j DROP
  check "blocked $direction: the pairs fall back" soon 10 has_paths 1
  check "blocked $direction: status says why" grep -q 'do not pass UDP port 4526' <(flocker status)
  check "blocked $direction: the forwarded connection goes on" wait $proxied
  check "blocked $direction: the containers' connection goes on" wait $direct
  echo "longest waits in seconds: $(<direct) between containers, $(<proxied) forwarded"
  setup inside 2 iptables -D $direction -p udp --dport 4526 -j DROP
  check "blocked $direction: the pairs return" soon 20 has_paths 3
done

setup inside 2 iptables -I INPUT -p udp --dport 4526 -m length --length 1400: -j DROP
check 'a path that drops large packets is given up' soon 15 has_paths 1
check 'large packets then take the tunnel' from client talk server 7000 0.5
setup inside 2 iptables -D INPUT -p udp --dport 4526 -m length --length 1400: -j DROP
setup soon 20 has_paths 3

routes_of_host_1() { nsenter --net="$router" ip -4 route | grep -c 'dev vx'; }
has_no_routes() { [ "$(routes_of_host_1)" = 0 ]; }
refute 'the router has routes over VXLAN' has_no_routes
setup kill -STOP "$(agent 1)"
check 'they expire while its agent hangs' soon 8 has_no_routes
# Its parent, nsenter, has stopped with it.
setup kill -CONT "$(agent 1)" $(($(ps -o ppid= -p "$(agent 1)")))
check 'they return with it' soon 40 has_paths 3
check 'and lead to the containers again' soon 20 from client talk server 7000 0.1

forwarded talk 4 >late &
sleep 1
setup flocker network untrust 10.77.0.0/24
check 'a forwarded connection outlasts the trust' wait $!
equal 'nothing is readable afterwards' 'no no' "$(plaintext)"
equal 'no container has restarted' "$before" "$(containers)"
