#!/usr/bin/env bash
# The kernel carries the busy database sessions of a local client. They outlast dry runs, moves and a restart, and end
# when the agent is killed.
# Needs: --hosts 2 --images postgres
# shellcheck source=tests/hosts/prelude.bash
. "$(dirname "$0")/prelude.bash"

cat >compose.yaml <<'END'
name: shop
services:
  db:
    image: postgres:debian
    volumes: ['data:/var/lib/postgresql/data']
    deploy: {placement: {x-flocker: {prefer: [node.hostname==host-1]}}}
  client:
    image: postgres:debian
    entrypoint: [busybox, httpd, -f, -p, '5432']
    environment: {PGHOST: db, PGUSER: postgres}
    tmpfs: [/var/lib/postgresql/data]
    stop_signal: SIGKILL
    deploy: {placement: {constraints: [node.hostname==host-1]}}
volumes: {data: }
END
setup flocker deploy --wait --timeout 180s
container=$(on 1 docker ps --quiet --filter label=com.docker.compose.service=client)
agent=$(pgrep -of "^[^ ]*flocker up --name host-1 .*${FLOCKER_SOCKET%/*/*}/")
router=$(find "/proc/$agent/fd" -lname 'net:*' -exec nsenter --net={} ip link show tunnel \; -print 2>/dev/null | tail -n 1)

client() { on 1 docker exec --interactive "$container" "$@"; }
# Two marked sockets stand by for each spliced session.
are_spliced() { [ "$(nsenter --net="$router" ss -tne state established | grep -c fwmark:0x3)" = $((2 * $1)) ]; }

setup client pgbench --initialize --quiet --scale=2
client sh -c "echo \$\$ >/dev/shm/pid; exec pgbench --no-vacuum --client=4 --time=600 --protocol=prepared" >bench 2>&1 &
bench=$!
check 'busy sessions are spliced' soon 30 are_spliced 4
for _ in 1 2 3; do setup flocker move db --to host-2 --dry-run >/dev/null; done
check 'they are after dry runs' soon 30 are_spliced 4
check 'the database moves away' flocker move db --to host-2
check 'the proxy carries them between nodes' are_spliced 0
check 'it moves back' flocker move db --to host-1
check 'they are spliced again' soon 30 are_spliced 4
check 'it restarts' flocker restart db
check 'they are spliced after that' soon 30 are_spliced 4
# pgbench takes it for the end of its time.
setup client sh -c "read -r pid </dev/shm/pid; kill -ALRM \$pid"
check 'no session has failed' wait $bench
equal 'each transaction is stored once' "$(sed -n 's/.*actually processed: //p' bench)" \
  "$(client psql -Atc 'SELECT count(*) FROM pgbench_history')"

# A client that waits for a reply sends nothing that could be refused.
{
  until are_spliced 1; do echo 'SELECT 1;' && sleep 0.01; done
  echo "DO 'BEGIN LOOP RAISE NOTICE ''running''; PERFORM pg_sleep(0.1); END LOOP; END';"
} | client psql >waiting 2>&1 &
setup soon 30 grep -q running waiting
check 'a waiting client is spliced' are_spliced 1
setup kill -KILL "$agent"
check 'it learns that the agent was killed' soon 30 grep -q 'connection to server was lost' waiting
