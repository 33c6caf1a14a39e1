#!/usr/bin/env bash
# The kernel carries the busy database sessions of a local client. They outlast dry runs, moves and a restart, and end
# when the server loses its lease or the agent is killed.
# Needs: --hosts 3 --images postgres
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

start_bench() {
  client sh -c "echo \$\$ >/dev/shm/pid; exec pgbench --no-vacuum --client=4 --time=600 --protocol=prepared" >>bench 2>&1 &
  bench=$!
}
# pgbench takes the signal for the end of its time.
end_bench() { client sh -c "read -r pid </dev/shm/pid; kill -ALRM \$pid" && wait "$bench"; }
# start_waiting FILE: a client that waits for a reply sends nothing that could be refused.
start_waiting() {
  {
    until are_spliced 1; do printf 'SELECT 1;\n%.0s' {1..50}; done
    echo "DO 'BEGIN LOOP RAISE NOTICE ''running''; PERFORM pg_sleep(0.1); END LOOP; END';"
  } | client psql >"$1" 2>&1 &
  soon 30 grep -q running "$1" && are_spliced 1
}
is_lost() { grep -q 'connection to server was lost' "$1"; }
has_failed_over() { on 2 flocker volume ls --json | jq -e '.volumes[0].master | IN("host-2", "host-3")'; }
can_fail_over() { flocker volume ls --json | jq -e '.volumes[0].can_fail_over'; }

setup client pgbench --initialize --quiet --scale=2
start_bench
check 'busy sessions are spliced' soon 30 are_spliced 4
for _ in 1 2 3; do setup flocker move db --to host-2 --dry-run >/dev/null; done
check 'they are after dry runs' soon 30 are_spliced 4
check 'the database moves away' flocker move db --to host-2
check 'the proxy carries them between nodes' are_spliced 0
check 'it moves back' flocker move db --to host-1
check 'no session has failed in the moves' end_bench
start_bench
check 'new sessions are spliced' soon 30 are_spliced 4
check 'the database restarts' flocker restart db
check 'no session has failed in the restart' end_bench
equal 'each transaction is stored once' "$(awk '/actually processed/ { sum += $NF } END { print sum }' bench)" \
  "$(client psql -Atc 'SELECT count(*) FROM pgbench_history')"

# A server that has lost its lease is cut off from the network, so it cannot close its connections.
client psql -c "DO 'BEGIN RAISE NOTICE ''running''; PERFORM pg_sleep(600); END'" >proxied 2>&1 &
setup soon 30 grep -q running proxied
setup soon 60 can_fail_over
check 'a waiting client is spliced' start_waiting spliced
setup kill -STOP "$agent"
check 'the database fails over while the agent hangs' soon 90 has_failed_over
# Its parent, nsenter, has stopped with it.
setup kill -CONT "$agent" $(($(ps -o ppid= -p "$agent")))
check 'the spliced client learns that its server is gone' soon 45 is_lost spliced
check 'so does one in the proxy' soon 15 is_lost proxied

setup soon 60 flocker move db --to host-1
check 'another waiting client is spliced' start_waiting orphaned
setup kill -KILL "$agent"
check 'it learns that the agent was killed' soon 30 is_lost orphaned
