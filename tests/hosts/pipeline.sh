#!/usr/bin/env bash
# Runs the commands of docs/CI.md as an ordinary user who has a token, a Docker of its own and no SSH.
# Needs: --hosts 4 --images busybox
# shellcheck disable=SC2016 # Other shells expand the commands in single quotes.
# shellcheck source=tests/hosts/prelude.bash
. "$(dirname "$0")/prelude.bash"

page=$(dirname "$0")/../../docs/CI.md
# block LANGUAGE N: the page's Nth block of that language, with the addresses of these hosts.
block() { awk -v fence="\`\`\`$1" -v n="$2" '/^```$/ {on = 0} on; $0 == fence {on = ++seen == n}' "$page" | sed 's/10\.0\.0\./10.77.0./g'; }
agent() { pgrep -of "^[^ ]*flocker up --name host-$1 .*${FLOCKER_SOCKET%/*/*}/"; }
serves() { [ "$(curl -fsS --noproxy '*' -m 2 -H "Host: $1" http://10.77.0.2:8080/)" = "$2" ]; }
release() { printf 'FROM busybox:debian\nRUN mkdir /www && echo %s >/www/index.html\nCOPY serve /\nCMD ["sh", "/serve"]\n' "$1" >Dockerfile; }

# The fourth host leaves the cluster, and is the runner's Docker.
docker save busybox:debian | on 4 docker load
runner=$(agent 4)
setup rm "/proc/$runner/root/run/docker/plugins/flocker.sock"
setup restart_docker 4
setup kill -KILL "$runner"
setup soon 60 flocker node rm host-4 --force --yes
setup mkdir "$work/bin" "$work/home"
setup cp "$(command -v flocker)" "$work/bin/flocker"
setup chmod o+x "$(host_directory 4)" "$(dirname "$(host_directory 4)")"
setup chown -R nobody "$work" "$(host_directory 4)/docker.sock"
# user COMMANDS: runs them as nobody, with none of this shell's variables.
user() {
  setpriv --reuid nobody --regid nogroup --clear-groups env -i "HOME=$work/home" "PATH=$work/bin:/usr/bin:/bin" \
    "DOCKER_HOST=unix://$(host_directory 4)/docker.sock" "token=${token:-}" PR=7 bash -ec "$1"
}
pipeline() { user "$(block sh 2 | grep ^export); $1"; }

block yaml 3 >compose.yaml
echo 'trap exit TERM; httpd -h /www; while :; do echo "tick $(date +%s)"; sleep 0.5; done' >serve
release first
refute "the port is closed by default" curl -ks --noproxy '*' https://10.77.0.1:4525/
eval "$(block sh 1)"
check "the pipeline's commands succeed" user "$(block sh 2) >history"
check "the image that the runner has built is served" soon 20 serves shop.example.com first
check "history names the token" grep "token ci" history
refute "the runner's tag is not set on a node" docker image inspect shop-web
refute "the user cannot reach a node's socket" user "FLOCKER_SOCKET=$FLOCKER_SOCKET flocker status"
equal "exec" first "$(pipeline 'flocker exec -p shop -T web cat /www/index.html')"
equal "compose run with a local file" "$(cat serve)" "$(pipeline 'flocker compose -p shop run -T -v ./serve:/copy:ro web cat /copy')"
check "compose's other commands" pipeline 'for verb in ps logs top images restart "up -d --wait" "cp web:/serve copied"; do flocker compose -p shop $verb; done >/dev/null'
check "a plan after that has no changes" pipeline 'flocker deploy -p shop --plan'

release second
check "a second release" pipeline 'flocker deploy -p shop --wait'
check "it is served" soon 20 serves shop.example.com second
check "the rollback" pipeline "$(block sh 3)"
check "the first release is back" soon 20 serves shop.example.com first
check "a preview" pipeline "$(block sh 4)"
check "it has its own host" soon 20 serves pr-7.example.com second
check "the preview is removed" pipeline "$(block sh 5)"
check "also if there is none" pipeline "$(block sh 5)"
equal "it is not listed" shop "$(pipeline "flocker ls --quiet")"

printf 'services:\n  web:\n    build: .\n    networks: [proxy]\nnetworks: {proxy: {external: true}}\n' >refused.yaml
equal "the page's refusal" "$(block text 1)" "$(pipeline 'flocker deploy -p shop -f refused.yaml' 2>&1 | sed -n 's/refused.yaml/compose.yaml/p')"
refute "another project is refused" pipeline 'flocker deploy -p billing'
wrong=$(pipeline 'FLOCKER_API_TOKEN=${token%_*}_$(printf "%064d" 0) flocker status' 2>&1)
check "another cluster's fingerprint is refused before the token is sent" grep "token was not sent" <<<"$wrong"

# The registry decides, by the caller's login, although the node has the image.
printf 'version: 0.1\nlog: {level: error}\nstorage: {filesystem: {rootdirectory: %s}}\nhttp: {addr: "127.0.0.1:5000"}\nauth: {htpasswd: {realm: test, path: %s}}\n' \
  "$work/registry" "$work/htpasswd" >"$work/registry.yml"
perl -e 'print "ada:", crypt("secret", q($2y$05$) . "a" x 22), "\n"' >"$work/htpasswd"
nsenter --target "$(agent 1)" --net docker-registry serve "$work/registry.yml" >/dev/null 2>&1 &
stop_servers() { jobs -p | xargs -r kill; wait; return "$1"; }
trap 'stop_servers $?; finish' EXIT
login='{"auths": {"localhost:5000": {"auth": "YWRhOnNlY3JldA=="}}}'
setup mkdir "$work/admin"
echo "$login" >"$work/admin/config.json"
setup docker tag busybox:debian localhost:5000/private:1
setup soon 30 docker --config "$work/admin" push localhost:5000/private:1
echo "services: {job: {image: 'localhost:5000/private:1', command: 'true'}}" >private.yaml
refute "a private image without its login" pipeline 'flocker deploy -p shop-pr-8 -f private.yaml'
check "the same with it" pipeline "DOCKER_AUTH_CONFIG='$login' flocker deploy -p shop-pr-8 -f private.yaml"

python3 -c '
import socket, time
crowd = [socket.create_connection(("10.77.0.1", 4525), source_address=("10.77.0.254", 0)) for _ in range(20)]
time.sleep(4)' &
crowd=$!
check "idle callers without a token do not keep a token out" pipeline 'FLOCKER_HOST=https://10.77.0.1 flocker status -q'
wait "$crowd"

echo "$token" >"$work/home/flocker-token"
check "a colleague's context" user "$(block sh 7)"
pipeline 'flocker logs -p shop --follow web >followed 2>&1' &
check "the log is followed" soon 20 grep tick followed
setup kill -KILL "$(agent 1)"
export FLOCKER_SOCKET
FLOCKER_SOCKET=$(host_directory 2)/api.sock
killed=$(date +%s)
has_newer() { awk -v after=$((killed + 8)) '$NF > after && /tick/ {found = 1} END {exit !found}' followed; }
check "the log goes on after its node is killed" soon 90 has_newer
release third
check "a deployment goes through another node" pipeline 'flocker deploy -p shop --wait'
check "it is served" soon 20 serves shop.example.com third

audit=$(eval "$(block sh 6)")
echo "$audit"
check "the killed node's calls are in the audit log" grep -E "token ci +10.77.0.254 +host-1 +shop +rollback +succeeded" <<<"$audit"
check "so is the refusal" grep -E "token ci .* shop +deploy +refused" <<<"$audit"
check "the last use is listed" grep -E "^deploy ci .*last used" <<<"$audit"
lines=$(grep -c tick followed)
sleep 4
check "revoking the token ends its log" test "$(($(grep -c tick followed) - lines))" -le 5
check "with an error that says why" soon 10 grep revoked followed
setup flocker api disable
check "the port closes" soon 20 sh -c '! curl -ks --noproxy "*" https://10.77.0.3:4525/'
