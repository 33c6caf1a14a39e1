#!/usr/bin/env bash
# A prune on all nodes destroys neither the built image of a scheduled job nor that of its previous release.
# Needs: --hosts 2 --images busybox
# shellcheck source=tests/hosts/prelude.bash
. "$(dirname "$0")/prelude.bash"

deploy() { printf 'FROM busybox:debian\nENV RELEASE=%s\n' "$1" >Dockerfile && flocker deploy --build --wait --timeout 120s; }
runs_release() { [ "$(timeout 60 flocker run -T invoices </dev/null)" = "$1" ]; }
has_archives() { [ "$(find "$(host_directory "$1")" -path '*/docker' -prune -o -path '*/images/index/*' ! -name '*.new' -print | wc -l)" = "$2" ]; }
has_images() { [ "$(on "$1" docker images --quiet localhost:5999/invoices | sort -u | wc -l)" = "$2" ]; }
# All at once, so that no node can fetch from another.
prune() {
  on 1 docker "$1" prune --all --force &
  local first=$!
  on 2 docker "$1" prune --all --force && wait "$first"
}
cat >compose.yaml <<'YAML'
services:
  invoices:
    build: .
    image: localhost:5999/invoices
    command: [sh, -c, 'echo $$RELEASE']
    x-flocker: {schedule: '0 4 1 1 *'}
YAML
setup deploy 1
setup deploy 2
setup runs_release 2
for host in 1 2; do check "host $host archives both releases" soon 60 has_archives "$host" 2; done

setup prune image >said
check "the prune deletes images" grep -q '^untagged: .*invoices' said
check "the job runs after 'image prune'" runs_release 2
for host in 1 2; do check "host $host has both releases again" soon 90 has_images "$host" 2; done

setup prune system
setup flocker rollback --all --timeout 120s
check "the previous release runs after 'system prune'" runs_release 1
