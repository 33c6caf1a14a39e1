#!/usr/bin/env bash
# Against Knot and Pebble: a dead or isolated node leaves a name's records and returns, and a wildcard certificate is
# issued and renewed while a node is down. It uses the packages knot, bind9-dnsutils, lego and pebble.
# Needs: --hosts 3 --images busybox
# shellcheck source=tests/hosts/prelude.bash
. "$(dirname "$0")/prelude.bash"

server=10.77.0.254
setup hash knotd nsupdate dig lego pebble openssl
tsig=$(openssl rand -base64 32) token=$(openssl rand -hex 16)
openssl rand -hex 32 >eab.key
printf '%s\n' "$tsig" "$token" "$(<eab.key)" >secrets
echo "TOKEN=$token" >token.env
printf 'RFC2136_%s\n' "NAMESERVER=$server" TSIG_ALGORITHM=hmac-sha256. TSIG_KEY=updater "TSIG_SECRET=$tsig" >dns.env
sed 's/SECRET=.*/SECRET=d3Jvbmcga2V5/' dns.env >wrong.env
cat >shop.example.zone <<ZONE
@ 5 SOA ns admin 1 60 60 60 5
@ 5 NS ns
ns 5 A $server
www 5 TXT kept
www 5 AAAA 2001:db8::1
alias 5 CNAME ns
ZONE
cat >knot.conf <<CONF
server:
  rundir: $PWD
  listen: $server@53
database:
  storage: $PWD
key:
  - id: updater
    algorithm: hmac-sha256
    secret: $tsig
acl:
  - id: updater
    key: updater
    action: update
zone:
  - domain: shop.example
    storage: $PWD
    acl: updater
CONF
cat >pebble.json <<JSON
{"pebble": {"listenAddress": "$server:14000", "managementListenAddress": "$server:15000", "httpPort": 1, "tlsPort": 1,
  "certificate": "pebble.pem", "privateKey": "pebble.key", "certificateValidityPeriod": 40,
  "externalAccountBindingRequired": true, "externalAccountMACKeys": {"customer": "$(<eab.key)"}}}
JSON
setup openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -noenc -subj /CN=pebble -keyout pebble.key -out pebble.pem \
  -addext "subjectAltName=IP:$server" -addext basicConstraints=CA:FALSE
knotd -c knot.conf >knot.log 2>&1 &
PEBBLE_VA_NOSLEEP=1 PEBBLE_WFE_NONCEREJECT=0 PEBBLE_AUTHZREUSE=0 pebble -config pebble.json -dnsserver "$server:53" >pebble.log 2>&1 &
while sleep 0.3; do ps -ww -o args= -C lego,nsupdate,flocker,sh; done >arguments &
stop_servers() { jobs -p | xargs -r kill; wait; return "$1"; }
trap 'stop_servers $?; finish' EXIT
setup soon 20 curl -fsS --noproxy '*' --cacert pebble.pem -o root.pem "https://$server:15000/roots/0"

inside() { nsenter --target "$(pgrep -of "^dockerd .*$(host_directory "$1")/docker ")" --net --uts --mount --pid -- "${@:2}"; }
lookup() { dig "@$server" +short "$1.shop.example" "$2" | sort | xargs; }
points_to() { [ "$(lookup www A)" = "$(printf '10.77.0.%s\n' "$@" | xargs)" ]; }
says() { "${@:2}" 2>&1 | tee -a output.log | grep -- "$1"; }
# lego finds the zone's name server through the system's resolver.
for host in 1 2 3; do
  echo "nameserver $server" >"$(host_directory "$host")/resolv.conf"
  setup inside "$host" mount --bind "$(host_directory "$host")/resolv.conf" /etc/resolv.conf
done
cat >compose.yaml <<YAML
services:
  web:
    image: busybox:debian
    command: [sh, -c, 'echo hello >/index.html && exec httpd -f -h /']
    expose: [80]
    deploy: {replicas: 2}
YAML
setup flocker deploy --wait

check "private addresses need consent" says 'public address' flocker dns add www.shop.example --credentials dns.env
check "a wrong key is refused" says 'cannot update' flocker dns add www.shop.example --private --credentials wrong.env
check "an alias is refused" says YXRRSET flocker dns add alias.shop.example --private --credentials dns.env
equal "nothing was stored" "" "$(flocker dns ls --quiet)"
setup flocker dns add www.shop.example --private --credentials dns.env
check "the name points to all nodes" points_to 1 2 3
# shellcheck disable=SC2016
setup flocker dns add api.shop.example --private --credentials token.env \
  --command 'echo "denied $TOKEN"; sleep 0.5; [ "$FLOCKER_DNS_TYPE $FLOCKER_DNS_ADDRESSES" = "A 10.77.0.1 10.77.0.2 10.77.0.3" ]'
# The nodes damp nothing in their first ten seconds with a name.
sleep 12

agent=$(pgrep -of "^[^ ]*flocker up --name host-1 .*${FLOCKER_SOCKET%/*/*}/")
mapfile -t words < <(tr '\0' '\n' <"/proc/$agent/cmdline" | grep -vx -e --exit-with-parent)
setup kill -KILL "$agent"
began=$SECONDS
check "the dead writer leaves within 30 s" soon 30 points_to 2 3
echo "it took $((SECONDS - began)) s"
check "a failing command is a problem" soon 30 says 'api.shop.example are not being updated.*denied \*\*\*' on 3 flocker status

https=(on 2 flocker https enable '*.shop.example' --service web --agree-tos --directory "https://$server:14000/dir" --roots pebble.pem)
challenge=(--dns rfc2136 --credentials dns.env --dns-resolver "$server")
check "a wildcard needs a provider" says 'needs a DNS challenge' "${https[@]}"
check "an unknown provider is refused" says 'cannot use the provider' "${https[@]}" --dns nobody
check "this authority needs a binding" says externalAccountRequired "${https[@]}" "${challenge[@]}"
check "it accepts one" "${https[@]}" "${challenge[@]}" --eab-key-id customer --eab-key-file eab.key
get() { curl -fsS --noproxy '*' --max-time 5 --cacert root.pem --resolve "any.shop.example:443:10.77.0.$1" "${@:2}" https://any.shop.example/; }
serial() { get 3 -w '%{certs}' | grep -m1 '^Serial'; }
is_renewed() { local now; now=$(serial) && [ "$now" != "$first" ]; }
check "a wildcard certificate is issued while a node is down" soon 40 get 3
first=$(serial)
check "and renewed" soon 50 is_renewed
equal "the site answers" hello "$(get 2)"

(inside 1 "${words[@]}" >>agent.log 2>&1 &)
check "the node returns" soon 40 points_to 1 2 3
check "it has the certificate" soon 20 get 1
check "the command is retried until it works" soon 70 says 'api.*updated by' flocker dns ls

check "host-2 writes" says 'www.*updated by host-2' flocker dns ls
for peer in 1 3; do setup inside 2 ip route add blackhole "10.77.0.$peer"; done
check "an isolated writer leaves" soon 30 points_to 1 3
refute "and does not write, though it reaches the name server" soon 8 points_to 2
check "it says why" says 'not being updated: no majority' on 2 flocker status
check "a provider that lego cannot use is refused" says 'cannot use the provider' flocker https enable --dns cloudflare --credentials token.env
check "the former provider stays" says 'through rfc2136' flocker https status
check "a name is removed" flocker dns rm www.shop.example
check "its records remain" points_to 1 3
equal "other records are as they were" "kept 2001:db8::1 $server" "$(lookup www TXT) $(lookup www AAAA) $(lookup ns A)"

for host in 1 2 3; do on "$host" flocker events; done >events.log
grep -E 'shop\.example' events.log
check "lego's arguments were seen" grep -m1 -- --domains arguments
equal "no log, argument or stored file has a secret" "" \
  "$(grep -sFlf secrets arguments ./*.log "${FLOCKER_SOCKET%/*/*}"/host-*/{agent.log,state/*})"
