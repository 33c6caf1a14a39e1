#!/bin/bash
# Moves, drains and an agent's shutdown carry what containers have created, changed and deleted outside their volumes.
# Needs: --hosts 3 --images busybox
# shellcheck source=tests/hosts/prelude.bash
. "$(dirname "$0")/prelude.bash"

cat >compose.yaml <<'YAML'
name: shop
x-server: &server
  image: busybox:debian
  command: [sh, -c, 'trap "echo exit >>/app/exits; exit 0" TERM; mkdir -p /app; busybox httpd -h /app; while :; do sleep 0.1; done']
  restart: always
services:
  db: {<<: *server, ports: ['8081:80'], volumes: ['data:/data']}
  web: {<<: *server, ports: ['8082:80']}
  site: {<<: *server, expose: [80], x-flocker: {routes: ['http://site.example.com']}}
volumes: {data: }
YAML

inside() { flocker exec -T "$1" sh -c "$2"; }
node_of() { flocker ps | grep -E "(^|[ -])$1[ -]" | grep -o 'host-[0-9]' | sort -u | xargs; }
elsewhere() { if [ "$(node_of db)" = host-2 ]; then echo host-3; else echo host-2; fi; }
answers() { curl -fsS --noproxy '*' -m 25 -o /dev/null "http://10.77.0.1:$1/photo"; }
both_on() { [ "$(node_of db) $(node_of web)" = "$1 $1" ] && answers 8081 && answers 8082; }
# shellcheck disable=SC2016 # The container's shell expands it.
listing() { inside "$1" 'cd /; stat -c "%n %F %u:%g %a %s %Y" app/p* app/link; stat -c "%n %u:%g %a" app app/empty; md5sum app/p*; ls -A etc home'; }
remember() { for service in db web; do listing $service >$service.before; done; }
# unchanged WHEN
unchanged() { for service in db web; do equal "$service has its files $1" "$(cat $service.before)" "$(listing $service)"; done; }
container() { on "${2#host-}" docker ps --quiet --filter "label=com.docker.compose.service=$1"; }
was_standby() { [ "$(on "${1#host-}" docker inspect --format '{{.Config.OpenStdin}}' "$(container db "$1")")" = true ]; }

setup flocker deploy --wait --timeout 120s --quiet
# An empty volume gets no standby container.
setup inside db 'echo rows >/data/table'
for service in db web; do
  setup inside $service 'echo upload >/app/photo && chown 12:34 /app/photo && chmod 4754 /app/photo && touch /app/pending &&
    ln -s photo /app/link && mkdir -m 1730 /app/empty && rm /etc/group && rm -rf /home && mkdir /home'
done
remember

setup inside site 'echo upload >/app/photo'
check "a service with a route restarts" flocker service restart site
equal "and keeps its files" upload "$(inside site 'cat /app/photo')"

to=$(elsewhere)
(while [ ! -e moved ]; do answers 8082 || echo failed; sleep 0.1; done >requests 2>&1) &
client=$!
check "the database moves" flocker move db --to "$to"
check "a restart brings the web server along" flocker service restart web
check "both run there" soon 60 both_on "$to"
touch moved && wait $client
equal "no request to the web server fails" "" "$(cat requests)"
unchanged "after a move"
check "a few files need no slower start" was_standby "$to"
equal "what they wrote on exit came too" "exit exit" "$(inside db 'cat /app/exits') $(inside web 'cat /app/exits')"

# Too much for a standby container, and too little to keep the web server in place at a restart.
setup inside db 'dd if=/dev/urandom of=/app/pages bs=1M count=40 2>/dev/null && rm /app/pending'
setup inside web 'dd if=/dev/urandom of=/app/pages bs=1M count=4 2>/dev/null && rm /app/pending'
remember
check "the node is drained" flocker node drain "$to" --timeout 120s
check "both run elsewhere" soon 60 both_on "$(node_of db)"
unchanged "after a drain"
setup flocker node undrain "$to"
db_is_back() { [ "$(node_of db)" = "$to" ] && answers 8081; }
check "the database returns" soon 90 db_is_back
setup flocker service restart web
check "so does the restarted web server" soon 90 both_on "$to"
unchanged "after an undrain"

before="$(container db "$to") $(container web "$to")"
setup inside db 'busybox fallocate -l 1100000000 /app/huge'
refute "a move is refused beyond the limit" flocker move db --to "$(elsewhere)"
refute "so is a drain" flocker node drain "$to"
equal "and nothing has stopped" "$before" "$(container db "$to") $(container web "$to")"

setup inside db 'rm /app/huge'
# The client talks to host-1, which is not the node that stops.
setup kill -TERM "$(pgrep -of "^[^ ]*flocker up --name $to .*${FLOCKER_SOCKET%/*/*}/")"
have_left() { [[ "$(node_of db) $(node_of web)" != *$to* ]] && answers 8081 && answers 8082; }
check "both leave an agent that shuts down" soon 90 have_left
unchanged "after a shutdown"
