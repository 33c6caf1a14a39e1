#!/usr/bin/env bash
# oauth2-proxy guards a route through each node, also while it or the guarded service moves. Maintenance replaces the
# project's routes with a page, which outlasts `down`.
# Needs: --hosts 2 --images busybox,oauth2-proxy
# shellcheck source=tests/hosts/prelude.bash
. "$(dirname "$0")/prelude.bash"
export COMPOSE_PROJECT_NAME=shop
client=$(ip -o route get 10.77.0.1 | grep -oP 'src \K\S+')
port=$(flocker node ls --json | grep -oP '"http": *"[^"]*:\K[0-9]+' | head -1)
echo "anna:{SHA}$(printf password | openssl sha1 -binary | base64)" >users
cat >compose.yaml <<'Y'
services:
  web:
    image: busybox:debian
    command:
      - sh
      - -c
      - |
        mkdir -p /data/cgi-bin && cd /data/cgi-bin
        printf '#!/bin/sh\necho\necho "user=$$HTTP_X_AUTH_REQUEST_USER"\n' | tee private >public
        chmod +x private public
        trap exit TERM; httpd -f -h /data & wait
    expose: [80]
    volumes: ['data:/data']
    x-flocker:
      routes:
        - http://shop.test
        - url: http://shop.test/cgi-bin/private
          forward-auth: {service: login, headers: [X-Auth-Request-User]}
  login:
    image: oauth2-proxy:debian
    command: >-
      --http-address=:4180 --reverse-proxy --upstream=static://202 --set-xauthrequest --htpasswd-file=/run/secrets/users
      --provider=github --login-url=http://provider.test/authorize --client-id=id --client-secret=secret
      --skip-provider-button --email-domain=* --cookie-secure=false --cookie-secret=0123456789abcdef
    expose: [4180]
    secrets: [users]
    volumes: ['sessions:/sessions']
    x-flocker: {routes: [http://shop.test/oauth2]}
volumes: {data: , sessions: }
secrets: {users: {file: users}}
Y
# get NODE PATH OPTIONS...: prints the body, and after it any status but 200 with the location.
get() {
  curl -s --noproxy '*' -m 60 -w '%{http_code} %{redirect_url}\n' --connect-to ":80:10.77.0.$1:$port" \
    "http://shop.test$2" "${@:3}" | grep -vx '200 '
}
says() { get "${@:2}" | grep -q -- "$1"; }
forged=(-H 'X-Auth-Request-User: root')

setup flocker deploy --wait --timeout 120s
for node in 1 2; do
  check "host-$node passes the redirect on" soon 20 says '^302 http://provider.test/authorize.*private' "$node" /cgi-bin/private "${forged[@]}"
done
setup says '^302' 1 /oauth2/sign_in -d username=anna -d password=password -c cookies
for node in 1 2; do
  equal "host-$node names the user" user=anna "$(get "$node" /cgi-bin/private -b cookies "${forged[@]}")"
  equal "host-$node removes a forged user on an open path" user= "$(get "$node" /cgi-bin/public "${forged[@]}")"
done

for node in 1 2; do
  equal "no request fails through host-$node" user=anna \
    "$(until [ -e moved ]; do get "$node" /cgi-bin/private -b cookies; done | sort -u)" &
done
for service in login web; do
  for node in 2 1 2; do check "$service moves to host-$node" flocker move "$service" --to "host-$node"; done
done
touch moved
wait
setup flocker service stop login
check "the route is closed without oauth2-proxy" soon 20 says '^503' 1 /cgi-bin/private -b cookies
setup flocker service start login

setup flocker maintenance on --message '<b>soon</b>' --retry-after 2m
for node in 1 2; do check "host-$node shows the message as text" soon 20 says '&#60;b&#62;soon' "$node" /cgi-bin/public; done
check "clients are told when to return" says '^retry-after: 120' 1 /cgi-bin/public -i
echo '<p>Ours: {{message}}</p>' >page.html
setup flocker maintenance on --allow "$client" --page page.html
check "a listed address reaches the service" soon 20 says user= 1 /cgi-bin/public
check "it must still log in" says '^302' 1 /cgi-bin/private
setup flocker maintenance off
setup flocker service stop web
check "the page is shown while the service is down" soon 20 says Ours: 2 /cgi-bin/public
setup flocker maintenance on --message rebuilding
setup flocker down --yes
check "the page outlasts down" says 'Ours: rebuilding' 1 /cgi-bin/public
setup flocker maintenance off
check "it ends with the maintenance" soon 20 says '^404' 2 /cgi-bin/public
