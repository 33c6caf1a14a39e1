#!/usr/bin/env bash
# Status names the rate limit of a host with a DNS challenge, and neither that nor a slow order delays another host.
# Its lego sleeps through every order, as release 4.21 and later do at a limit.
# Needs: --hosts 1 --images busybox
# shellcheck source=tests/hosts/prelude.bash
. "$(dirname "$0")/prelude.bash"

server=10.77.0.254
setup hash lego openssl python3
setup openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -noenc -subj /CN=authority -keyout key.pem -out root.pem \
  -addext "subjectAltName=IP:$server" -addext basicConstraints=CA:FALSE
python3 "$(dirname "$0")/rate-limit/authority.py" "$server" 14000 >orders 2>authority.log &
stop_servers() { jobs -p | xargs -r kill; wait; return "$1"; }
trap 'stop_servers $?; finish' EXIT
setup soon 20 curl -fsS --noproxy '*' --cacert root.pem "https://$server:14000/directory"
install /dev/stdin "$(host_directory 1)/lego" <<'END'
#!/bin/sh
case "$*" in *--domains*) exec sleep 600 ;; esac
END
setup nsenter --target "$(pgrep -of "^dockerd .*$(host_directory 1)/docker ")" --mount -- \
  mount --bind "$(host_directory 1)/lego" "$(command -v lego)"

echo "services: {web: {image: 'busybox:debian', command: [httpd, -f], expose: [80]}}" >compose.yaml
echo "RFC2136_NAMESERVER=$server" >dns.env
setup flocker deploy --wait
setup flocker https enable early.example.com limited.example.com other.example.net --service web --agree-tos \
  --directory "https://$server:14000/directory" --roots root.pem --dns rfc2136 --credentials dns.env --dns-domain example.com
check "the last host is ordered while the first waits" soon 60 grep -x other.example.net orders
check "status has the limit and its end" soon 60 sh -c 'flocker status | grep "limited.*next attempt in 1.. min.*too many"'
