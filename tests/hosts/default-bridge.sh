#!/usr/bin/env bash
# A container on Docker's default bridge reaches a service only through a published port, over IPv4 and IPv6. The node
# reaches it directly, and the service still reaches its node. A secret has the owner and mode of its file.
# Needs: --hosts 1 --images busybox
# shellcheck source=tests/hosts/prelude.bash
. "$(dirname "$0")/prelude.bash"

agent=$(pgrep -of "^[^ ]*flocker up --name host-1 .*${FLOCKER_SOCKET%/*/*}/")
echo '{"ipv6": true, "fixed-cidr-v6": "fd00:77::/64"}' >"/proc/$agent/root/run/docker.json"
setup restart_docker 1
echo key >key
setup chown 999:998 key
setup chmod 600 key
cat >compose.yaml <<'END'
name: payroll
x-base: &base
  image: busybox:debian
  command: [sh, -c, 'echo rows >/tmp/index.html; exec httpd -f -h /tmp']
  expose: [80]
  stop_grace_period: 1s
services:
  db: {<<: *base, networks: [back], secrets: [key]}
  web: {<<: *base, ports: ['7080:80']}
networks: {back: {internal: true}}
secrets: {key: {file: key}}
END
setup flocker deploy --wait --timeout 90s
setup docker run -d --stop-timeout 0 --network host busybox:debian sh -c 'echo node >/tmp/index.html; exec httpd -f -h /tmp -p 7001'

# field CONTAINER NAME: a field of its endpoint on the bridge.
field() { docker inspect --format "{{.NetworkSettings.Networks.bridge.$2}}" "$1"; }
# from NETWORK COMMAND...: runs one of BusyBox's commands in a new container of Docker's own. The shell stays, because
# a container's first process would ignore the signal of `timeout`.
from() { docker run --rm --network "$1" busybox:debian sh -c 'busybox timeout 3 busybox "$@"; exit' sh "${@:2}"; }
ipv4=$(field payroll-db-1 IPAddress)
ipv6=$(field payroll-web-1 GlobalIPv6Address)
for address in "$ipv4" "[$ipv6]"; do
  equal "the node reaches $address" rows "$(from host wget -qO- "http://$address/")"
  refute "the default bridge does not reach $address" from bridge wget -qO- "http://$address/"
  refute "$address does not answer its ping" from bridge ping -qc1 "$(tr -d '[]' <<<"$address")"
done
node=$(field payroll-web-1 Gateway)
equal 'the default bridge reaches a published port' rows "$(from bridge wget -qO- "http://$node:7080/")"
for address in "$node" "[$(field payroll-web-1 IPv6Gateway)]"; do
  equal "a service reaches its node at $address" node "$(flocker service exec web -- busybox timeout 5 wget -qO- "http://$address:7001/")"
done

# A neighbour takes the node's addresses, and the MAC address by which the router knows the node. Replies might go to
# the node, so the service's own count of pings shows what arrives. A large ping arrives in fragments.
pings() {
  flocker service exec web -- cat /proc/net/snmp /proc/net/snmp6 |
    awk '$1 == "Icmp:" && !column { while ($++column != "InEchos"); next }
      $1 == "Icmp:" { sum += $column } $1 == "Icmp6InEchos" { sum += $2 } END { print sum }'
}
for pair in "$node $(field payroll-web-1 IPAddress)" "$(field payroll-web-1 IPv6Gateway) $ipv6"; do
  read -r source target <<<"$pair"
  before=$(pings)
  sent=$(docker run --rm --cap-add NET_ADMIN --sysctl net.ipv6.conf.eth0.accept_dad=0 busybox:debian sh -c "
      busybox ip link set eth0 address 02:00:00:00:00:00 && busybox ip address add $source dev eth0 && sleep 1 &&
      for size in 56 3000; do busybox ping -qc1 -W1 -s \$size -I $source $target; done" | grep -c '^1 packets transmitted')
  equal "a neighbour sends from $source" 2 "$sent"
  equal "it does not reach $target" "$before" "$(pings)"
  # This comes last, because the neighbour's ping can have the same id, and would then belong to the node's flow.
  from host ping -qc1 -W1 "$target"
  equal "the node's ping of $target counts" $((before + 1)) "$(pings)"
done

secret() { flocker service exec db -- busybox stat -Lc '%u:%g %a' /run/secrets/key; }
equal "a secret has its file's owner and mode" '999:998 600' "$(secret)"
setup chmod 640 key
setup flocker deploy --wait --timeout 90s
equal 'a change of only the mode is deployed' '999:998 640' "$(secret)"
