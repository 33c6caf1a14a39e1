#!/usr/bin/env bash
# With the Patroni example, no connection reaches a new leader before it accepts writes.
# Needs: --images patroni,etcd
root=$(realpath "$(dirname "$0")/../..")
# shellcheck source=tests/hosts/prelude.bash
. "$(dirname "$0")/prelude.bash"

# Patroni runs this hook between taking the leader key and promoting.
sed '/^ *pgpass:/a\        pre_promote: sleep 6' "$root/examples/postgres-patroni/compose.yaml" >compose.yaml
setup grep -q pre_promote compose.yaml
export DB_PASSWORD=password CLUSTER_PASSWORD=password PATRONI_IMAGE=patroni:debian ETCD_IMAGE=etcd:debian REVISION=1
setup flocker deploy -p patroni --file compose.yaml --file "$root/tests/soak/patroni.yaml" --wait --timeout 300s

query() { timeout 90 psql -XAtq "postgres://postgres:$DB_PASSWORD@10.77.0.1:5432/postgres" -c "$1"; }
leader=$(query "SELECT pg_read_file('/etc/hostname')")
setup flocker -p patroni stop "$leader"
check "the first connection after the leader has stopped can write" query 'CREATE TABLE written ()'
