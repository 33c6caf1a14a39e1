#!/bin/bash
# Every rule of a route applies through each node, holds requests during a move, and changes without a restart.
# Needs: --hosts 2 --images busybox
# shellcheck source=tests/hosts/prelude.bash
. "$(dirname "$0")/prelude.bash"
export COMPOSE_PROJECT_NAME=shop
client=$(ip -o route get 10.77.0.1 | grep -oP 'src \K\S+')
port=$(flocker node ls --json | grep -oP '"http": *"[^"]*:\K[0-9]+' | head -1)
password_file() { echo "anna:$(openssl passwd -apr1 -stdin <<<"$1")"; }
password_file first-password >users
setup openssl req -x509 -newkey ed25519 -nodes -subj /CN=tls -addext 'subjectAltName=DNS:*.tls.test' -keyout key -out cert
cat cert key >tls.pem
cat >compose.yaml <<'Y'
services:
  web:
    image: busybox:debian
    command: [sh, -c, 'cd /data; mkdir -p admin/open; echo open >admin/open/page; echo root >page; echo admin >admin/page; trap exit TERM; httpd -f -p 80 & wait']
    expose: [80]
    volumes: ['data:/data']
    x-flocker: {routes: [http://a.test]}
volumes: {data: }
Y
cat >rules.yaml <<Y
services:
  web:
    x-flocker:
      certificate: tls
      routes: !override
        - {url: http://a.test, share-with: [blog]}
        - {url: http://a.test/admin, basic-auth: users}
        - http://a.test/admin/deep
        - {url: http://a.test/admin/open, basic-auth: false}
        - {url: http://strip.test/api, strip-prefix: true}
        - http://*.wild.test
        - {url: http://www.a.test, redirect: http://a.test}
        - {url: http://near.test, allow: [$client]}
        - {url: http://far.test, allow: [192.0.2.0/24]}
        - {url: http://cdn.test, allow: [192.0.2.0/24], trusted-proxies: [$client]}
        - {url: 'https://*.tls.test/admin', basic-auth: users}
secrets: {users: {file: users}, tls: {file: tls.pem}}
Y
cat >blog.yaml <<'Y'
services:
  blog:
    image: busybox:debian
    command: [sh, -c, 'echo blog >/page; trap exit TERM; httpd -f -p 80 & wait']
    expose: [80]
    x-flocker: {routes: [{url: http://a.test/blog, strip-prefix: true}]}
Y
# The expected response, the URL and curl's options.
cases='root a.test/page
401 a.test/admin/page
401 a.test/admin/deep/page
open a.test/admin/open/page
401 a.test/admin/open/../page
401 a.test/x/../%61dmin/page
401 a.test/admin/page -u anna:wrong-password
admin a.test/admin/page -u anna:first-password
root strip.test/api/page
404 strip.test/page
root x.wild.test/page
308http://a.test/page?q www.a.test/page?q
root near.test/page
403 far.test/page -H X-Forwarded-For:192.0.2.1
root cdn.test/page -H X-Forwarded-For:192.0.2.1
403 cdn.test/page -H X-Forwarded-For:192.0.2.1,198.51.100.1
401 https://x.tls.test/admin/page
admin https://x.tls.test/admin/page -u anna:first-password'
# get NODE URL OPTIONS...: prints the body of a success, or else the status and the location.
get() {
  local reply
  reply=$(curl -s --noproxy '*' -m 40 --path-as-is --cacert cert -w '\n%{http_code}%{redirect_url}' \
    --connect-to ":80:10.77.0.$1:$port" --connect-to "::10.77.0.$1:" "${@:2}")
  if [ "${reply##*$'\n'}" = 200 ]; then echo "${reply%%$'\n'*}"; else echo "${reply##*$'\n'}"; fi
}
answers() { [ "$(get "${@:2}")" = "$1" ]; }
each_case() {
  local node words
  for node in 1 2; do
    while read -ra words; do "$1" "${words[0]}" "$node" "${words[@]:1}"; done <<<"$cases"
  done
}
once() { equal "through host-${*:2}" "$1" "$(get "${@:2}")"; }
until_moved() {
  equal "in a move, through host-${*:2}" "$1" "$(until [ -e moved ]; do get "${@:2}"; sleep 0.5; done | sort -u)" &
}
containers() { for node in 1 2; do on "$node" docker ps -q --filter label=com.docker.compose.project=shop; done; }
deploy() { flocker deploy --wait --timeout 90s "$@"; }

setup deploy
before=$(containers)
refute "another project cannot take a path" deploy -p blog -f blog.yaml
flocker deploy -f compose.yaml -f rules.yaml --plan 2>&1 | tee plan
check "the plan shows the rules" grep -q 'basic-auth users' plan
setup deploy -f compose.yaml -f rules.yaml
check "the rules reach the other node" soon 20 answers 401 2 https://x.tls.test/admin/page
each_case once
flocker route ls
for command in 'route ls' 'route ls --json' status 'service show web'; do
  check "$command shows the rules" grep -q 192.0.2.0/24 <(xargs flocker <<<"$command")
done
check "a project that the host is shared with adds a path" deploy -p blog -f blog.yaml
check "it is served" soon 20 answers blog 2 a.test/blog/page
check "a rollback succeeds" flocker rollback --all --to 1 --yes
once 401 1 a.test/admin/page
setup test -n "$before"
equal "rules restart no container" "$before" "$(containers)"

each_case until_moved
check "the service moves" flocker move web --to host-2
touch moved
wait

refute "the password file cannot be removed" flocker secret rm users
refute "a plain password is refused" flocker secret set users <<<anna:plain-password
setup flocker secret set users < <(password_file second-password)
check "a new password applies" soon 20 answers admin 2 a.test/admin/page -u anna:second-password
once 401 2 a.test/admin/page -u anna:first-password
refute "route rm does not open a path" flocker route rm http://a.test/admin
check "route rm removes a route with a rule" flocker route rm http://far.test
once 404 1 far.test/page
setup deploy
check "a deployment lifts the restriction" soon 20 answers admin 2 a.test/admin/page
once 404 1 x.wild.test/page
check "status names the path that is no longer shared" soon 20 sh -c 'flocker status | grep -q "not share"'
find "$(host_directory 1)/.." -maxdepth 2 -name '*.log' -exec cat {} + >logs
check "there are logs" test -s logs
refute "no log has a password" grep -E '(first|second|wrong|plain)-password|apr1.[./[:alnum:]]{8}|YW5uYT' logs <(flocker events)
