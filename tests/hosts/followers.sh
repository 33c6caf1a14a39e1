#!/bin/bash
# A move of a database cuts no request of its web server, and restarts neither a worker nor a server with files.
# An update and a restart cut no request either.
# Needs: --hosts 3 --images busybox
# shellcheck source=tests/hosts/prelude.bash
. "$(dirname "$0")/prelude.bash"

mkdir -p site/cgi-bin
cat >site/cgi-bin/export <<'SH'
#!/bin/sh
sleep "$QUERY_STRING"
printf 'Content-Type: text/plain\r\n\r\ndone'
SH
chmod +x site/cgi-bin/export
cat >compose.yaml <<'YAML'
name: ledger
x-server: &server
  image: busybox:debian
  command: [httpd, -f, -h, /site]
  init: true
  expose: [80]
  volumes: ['./site:/site:ro']
  depends_on: [store]
services:
  store: {image: 'busybox:debian', command: [httpd, -f, -h, /data], expose: [80], volumes: ['rows:/data'], stop_grace_period: 1s}
  books: {<<: *server, environment: [VERSION=1], x-flocker: {routes: ['http://books.test'], drain-timeout: 60s}}
  wiki: {<<: *server, x-flocker: {routes: ['http://wiki.test']}}
  worker: {image: 'busybox:debian', command: [sleep, '9999'], init: true, restart: always, depends_on: [store]}
volumes: {rows: {}}
YAML

node_of() { flocker ps | grep -E "(^|[ -])$1[ -]" | grep -o 'host-[0-9]' | sort -u | xargs; }
is_on() { [ "$(node_of "$1")" = "$2" ]; }
containers() { for service in wiki worker; do on "${from#host-}" docker ps --quiet --filter "label=com.docker.compose.service=$service"; done; }
is_exporting() { flocker exec -T "$1" busybox pidof sleep </dev/null; }
# export_from HOST SECONDS: prints the status of a request that takes so long.
export_from() { curl -s --noproxy '*' -m 70 -o /dev/null -w '%{http_code}\n' -H "Host: $1" "http://10.77.0.1:8080/cgi-bin/export?$2"; }

setup flocker deploy --wait --timeout 120s --quiet
from=$(node_of store)
to=host-2
[ "$from" != $to ] || to=host-3
before=$(containers)
equal "the project shares a node" 2 "$(wc -l <<<"$before")"
setup flocker exec -T wiki sh -c 'echo page >/page' </dev/null

(for _ in 1 2 3 4 5; do export_from books.test 25 & sleep 2; done; wait) >answers &
client=$!
sleep 3
check "the database moves" flocker move store --to $to
wait $client
equal "no long request to its web server fails" "200 200 200 200 200" "$(xargs <answers)"
check "the web server has followed" soon 60 is_on books $to
equal "the worker and the server with files keep running" "$before" "$(containers)"

# This request takes longer than the default drain-timeout.
export_from books.test 45 >long-answer &
long_client=$!
setup soon 20 is_exporting books
sed -i s/VERSION=1/VERSION=2/ compose.yaml
check "the web server is updated" flocker deploy --quiet

export_from wiki.test 25 >answers &
client=$!
setup soon 20 is_exporting wiki
check "the server with files restarts" flocker service restart wiki
wait $client
equal "it first finishes its long request" 200 "$(cat answers)"
check "it has joined the database" soon 60 is_on wiki $to
equal "it has its file" page "$(flocker exec -T wiki cat /page </dev/null)"

wait $long_client
equal "the update lets a request finish within drain-timeout" 200 "$(cat long-answer)"
has_version() { flocker exec -T books env </dev/null | grep -x "VERSION=$1"; }
check "the new version runs" soon 60 has_version 2
