#!/usr/bin/env bash
# PostgreSQL goes to its next major version with pg_upgrade. If that is killed half way, clients get all their rows from the old one.
# Needs: --hosts 2 --images postgres-upgrade
# shellcheck source=tests/hosts/prelude.bash
. "$(dirname "$0")/prelude.bash"

cat >compose.yaml <<'YAML'
name: shop
services:
  db:
    image: postgres:$VERSION
    environment: [KILL_AT]
    ports: ['5432:5432']
    volumes: ['data:/var/lib/postgresql/data']
    restart: always
volumes: {data: }
YAML
deploy() { VERSION=$1 flocker deploy --wait --timeout 180s; }
sql() { docker exec --env PGCONNECT_TIMEOUT=40 client psql -h 10.77.0.1 -qAtc "$1"; }
add_orders() { sql "INSERT INTO orders (item) SELECT md5(n::text) FROM generate_series(1, $1) n"; }
orders() { sql "SELECT count(*), md5(string_agg(id || item, '' ORDER BY id)) FROM orders"; }
major() { sql "SELECT current_setting('server_version_num')::int / 10000"; }
# A client that asks all the time. It records the answers of a server, and no failures to connect.
keep_asking() {
  while [ -e asking ]; do
    orders 2>&1 | grep -E '^[0-9]+\||^ERROR' >>answers
    sleep 1
  done
}
# during COMMAND...: the file `answers` has what that client was told meanwhile.
during() {
  local status
  : >answers
  : >asking
  keep_asking &
  "$@"
  status=$?
  rm asking
  wait $!
  return "$status"
}
is_half_converted() {
  local branch
  branch=$(flocker volume branch ls | grep -o 'before-[^ ]*' | sed -n 1p)
  [ -n "$branch" ] && flocker snapshot browse data "$branch" old/global | grep -q pg_control.old
}

setup docker tag postgres-upgrade:debian postgres:old
setup docker build --quiet --tag postgres:new - <<<$'FROM postgres:old\nENTRYPOINT ["/bin/upgrade"]'
setup docker run --detach --name client --network host --entrypoint sleep postgres:old 3600
setup deploy old
setup sql 'CREATE TABLE orders (id serial PRIMARY KEY, item text)'
setup add_orders 10000
old=$(major)
rows=$(orders)
setup test "${rows%|*}" = 10000

# By then pg_upgrade has made the old cluster unusable, and the new one has no rows yet.
KILL_AT='".old" suffix' refute "the upgrade that is killed fails" during deploy new
check "the database answers again" soon 60 major
equal "it is the old version" "$old" "$(major)"
equal "it has all rows" "$rows" "$(orders)"
equal "no client got another answer meanwhile" "" "$(grep -vxF "$rows" answers | sort -u)"
check "a branch has the half-converted files" is_half_converted

setup add_orders 500
rows=$(orders)
check "the next upgrade succeeds" during deploy new
equal "it is the next major version" "$((old + 1))" "$(major)"
equal "it has all rows, also those written since the failure" "$rows" "$(orders)"
equal "no client got another answer meanwhile" "" "$(grep -vxF "$rows" answers | sort -u)"
check "it takes writes" add_orders 1
