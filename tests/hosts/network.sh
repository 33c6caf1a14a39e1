#!/usr/bin/env bash
# Services and Docker's own containers reach each other by name on a shared network, also after a move and a restart of
# Docker, and an isolated copy stays out. A route through another container is obeyed. An alias hides no TXT record.
# Needs: --hosts 2 --images busybox,python
# shellcheck source=tests/hosts/prelude.bash
. "$(dirname "$0")/prelude.bash"

serve='hostname >/etc/index.html; exec httpd -f -h /etc'
# page SERVICE HOST, old_page HOST: what a service, or Docker's container, gets from a host.
page() { flocker service exec "$1" -- busybox timeout 5 wget -qO- "http://$2/"; }
old_page() { docker exec old busybox timeout 5 wget -qO- "http://$1/"; }
start_old() {
  docker run -d --name old --hostname old --restart always --stop-timeout 0 --network edge --network-alias legacy "$@" \
    busybox:debian sh -c "$serve"
}
ambassadors() { docker ps -q --filter label=org.flocker.ambassador | wc -l; }
has_ambassadors() { [ "$(ambassadors)" = "$1" ]; }
both_ways() {
  soon 30 old_page blog && soon 10 old_page far && soon 10 page blog old
  equal "$1: Docker reaches the services" 'blog blog blog far far' \
    "$(for name in blog my-blog www my_site-far-1 far; do old_page $name || break; done | xargs)"
  equal "$1: the services reach Docker" 'old old old' "$(page blog old) $(page blog legacy) $(page far old)"
  check "$1: ICMP passes" docker exec old busybox ping -qc1 -W3 far
}

# Docker's own pools overlap the cluster's range too.
setup docker network create --subnet 172.26.0.0/16 edge
setup docker network create --internal back
setup start_old
setup docker run -d --stop-timeout 0 --network host python:debian python3 -c '
import socket
server = socket.socket(type=socket.SOCK_DGRAM); server.bind(("10.77.0.1", 53))
while True:
    query, client = server.recvfrom(4096)
    question = query[12:query.index(0, 12) + 5]
    server.sendto(query[:2] + b"\x81\x80\0\1\0\1\0\0\0\0" + question + b"\xc0\x0c\0\x10\0\1\0\0\0\5\0\7\6v=spf1", client)'
setup docker run -d --stop-timeout 0 --network host --hostname outside busybox:debian sh -c "$serve -p 7001"
cat >compose.yaml <<YAML
name: my_site
x-base: &base
  image: busybox:debian
  command: [sh, -c, '$serve']
  expose: [80]
  stop_grace_period: 1s
  cap_add: [NET_ADMIN]
  deploy: {placement: {constraints: [node.hostname==host-1]}}
services:
  blog:
    <<: *base
    container_name: my-blog
    deploy: {}
    labels: {traefik.enable: 'true'}
    volumes: ['data:/data']
    networks: {edge: {aliases: [www]}, back: }
  far:
    <<: *base
    deploy: {placement: {constraints: [node.hostname==host-2]}}
    networks: {edge: , default: {ipv4_address: 10.5.0.5}}
  vpn: {<<: *base, sysctls: {net.ipv4.ip_forward: 0}}
  app: {<<: *base, dns: 10.77.0.1, networks: {default: {aliases: [shop.test]}}}
volumes: {data: }
networks: {edge: {external: true}, back: {external: true}}
YAML
setup flocker deploy --wait --timeout 100s
check 'an alias keeps its TXT record' grep -q spf1 <(flocker service exec app -- busybox nslookup -type=txt shop.test)

ip_in() { flocker service exec "$1" -- busybox ip "${@:2}"; }
address() { flocker service exec "$1" -- busybox hostname -i; }
read -r _ _ router _ < <(ip_in app route)
equal 'the usual route leads outside' outside "$(page app 10.77.0.1:7001)"
# Both gateways answer for an address that nothing else has.
setup ip_in vpn address add 10.99.0.1/32 dev lo
setup ip_in far address add 10.99.0.1/32 dev lo
check 'a fixed address can be a gateway' ip_in app route replace default via 10.5.0.5
equal 'a gateway on another node gets the traffic' far "$(page app 10.99.0.1)"
setup ip_in app route replace default via "$(address vpn)"
equal 'a gateway on the same node gets the traffic' vpn "$(page app 10.99.0.1)"
refute 'nothing leaves past the gateway' page app 10.77.0.1:7001
equal 'peers are reached directly' far "$(page app far)"
setup flocker service stop vpn
refute 'nothing leaves once the gateway has stopped' page app 10.77.0.1:7001
setup ip_in app route replace default via "$router"
equal 'the usual route can be restored' outside "$(page app 10.77.0.1:7001)"

flocker move blog --to host-1
both_ways 'on one node'
equal 'only the ambassador has the routing labels' blog--my-site "$(docker ps --filter label=traefik.enable=true --format '{{.Names}}')"
equal 'a new container connects at once' blog "$(docker run --rm --network back busybox:debian busybox timeout 5 wget -qO- http://blog/)"
old=$(flocker service exec far -- busybox ping -c1 old | sed -n '1s/.*(\(.*\)).*/\1/p')
refute 'a service of another network is refused' page app "$old"
check 'the service moves' flocker move blog --to host-2
both_ways 'after a move'
setup docker rm -f old
setup start_old --ip 172.26.9.9
check 'a recreated container keeps its cluster address' soon 15 page far "$old"

cat >drill.yaml <<YAML
name: drill
services:
  copy: {image: 'busybox:debian', command: [sh, -c, '$serve'], expose: [80], stop_grace_period: 1s, volumes: ['data:/data']}
volumes: {data: }
YAML
setup docker network create drill_default
setup docker network connect drill_default old
setup flocker deploy -f drill.yaml --clone-from my-site --wait --timeout 60s
copy_page() { flocker exec -p drill -T copy busybox timeout 5 wget -qO- "http://$1/"; }
check 'an isolated copy runs' copy_page 127.0.0.1
refute 'it does not reach Docker' copy_page "$old"
equal 'it has no ambassador' 2 "$(ambassadors)"

setup restart_docker 1
both_ways 'after a restart of Docker'
refute 'status reports no impaired network' grep impaired <(flocker status)
setup flocker down
check 'ambassadors go with their services' soon 30 has_ambassadors 0
