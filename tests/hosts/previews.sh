#!/usr/bin/env bash
# Fifty previews with the same mounted files and the same image tag are deployed ten at a time, and forty are purged likewise.
# Needs: --hosts 2 --images busybox
# shellcheck source=tests/hosts/prelude.bash
. "$(dirname "$0")/prelude.bash"

cat >compose.yaml <<'YAML'
services:
  web:
    build: .
    image: localhost:5999/shop
    command: [httpd, -f, -h, /site]
    expose: [80]
    volumes: ['./assets:/site/assets:ro', 'data:/data']
    stop_grace_period: 1s
    x-flocker: {routes: ['http://pr-$PR.example.com']}
volumes: {data: }
YAML
printf 'FROM busybox:debian\nCOPY number /site/\n' >Dockerfile

# checkout PR: the assets are those of the other nine, with other modification times.
checkout() {
  mkdir -p "$1/assets" && cp compose.yaml Dockerfile "$1" && cp logo "$1/assets" && echo "$1" >"$1/number" &&
    touch --date "$1 minutes ago" "$1/assets/logo"
}
# for_pr PR ARGUMENT...: runs flocker in its checkout, through one of the hosts. It prints the last line of a failure.
for_pr() {
  (cd "$1" && PR=$1 on $(($1 % 2 + 1)) flocker "${@:2}" -p "pr-$1" >said 2>&1) || echo "pr-$1: $(tail -n 1 "$1/said")"
}
# ten FIRST ARGUMENT...
ten() {
  local pr
  for pr in $(seq "$1" $(($1 + 9))); do for_pr "$pr" "${@:2}" & done
  wait
}
get() { curl -fsS --noproxy '*' -m 30 -H "Host: pr-$1.example.com" "http://10.77.0.1:8080/$2"; }
is_own() { [ "$(get "$1" number)" = "$1" ] && get "$1" assets/logo | cmp -s - "$1/assets/logo"; }

setup on 2 docker load --quiet < <(docker save busybox:debian)
for first in 1 11 21 31 41; do
  # An upload of three requests.
  head -c 2500000 /dev/urandom >logo
  for pr in $(seq "$first" $((first + 9))); do setup checkout "$pr"; done
  equal "ten previews from pr-$first on are deployed at once" "" "$(ten "$first" deploy --build --wait --timeout 300s)"
done
equal "each serves its own build and files" "" "$(for pr in {1..50}; do is_own "$pr" || echo "pr-$pr"; done | xargs)"

for first in 1 11 21 31; do
  equal "ten previews from pr-$first on are purged at once" "" "$(ten "$first" down --purge --yes)"
done
equal "the others still serve" "" "$(for pr in {41..50}; do is_own "$pr" || echo "pr-$pr"; done | xargs)"
