#!/bin/bash
# A Celery worker finishes its job through a move of its queue, and works again within 15 s of the death of the
# node that has both.
# Needs: --hosts 3 --images django,redis
# shellcheck source=tests/hosts/prelude.bash
. "$(dirname "$0")/prelude.bash"

cat >jobs.py <<'PYTHON'
import time

import redis
from celery import Celery

app = Celery(broker="redis://queue")
app.conf.beat_schedule = {"tick": {"task": "jobs.tick", "schedule": 0.5}}
store = redis.Redis("queue")


@app.task
def tick():
    print("has worked")


@app.task
def report():
    store.incr("begun")
    while not store.exists("moved"):
        time.sleep(0.1)
    store.incr("finished")
PYTHON
cat >compose.yaml <<'YAML'
name: reports
services:
  queue:
    image: redis:debian
    restart: always
    volumes: ['data:/data']
    deploy: {placement: {x-flocker: {prefer: [node.hostname == host-2]}}}
  worker:
    image: django:debian
    restart: always
    working_dir: /tmp
    environment: {PYTHONPATH: /app}
    command: python3 -m celery --app jobs worker --beat --concurrency 2
    volumes: ['./jobs.py:/app/jobs.py:ro']
    depends_on: [queue]
volumes: {data: }
YAML
chmod a+r jobs.py

queue() { flocker exec -T queue redis-cli "$@" </dev/null; }
is_set() { [ "$(queue get "$1")" = 1 ]; }
worker() { on "$1" docker ps --quiet --filter label=com.docker.compose.service=worker; }
works_on() {
  for host in "$@"; do
    for id in $(worker "$host"); do on "$host" docker logs "$id" 2>&1; done
  done | grep -q 'has worked'
}
can_fail_over() { flocker status --check && flocker status --json | jq -e 'all(.volumes[]; .can_fail_over)'; }

setup flocker deploy --wait --timeout 240s
setup soon 60 works_on 2
before=$(worker 2)
setup flocker exec -T worker python3 -m celery --app jobs call jobs.report </dev/null
setup soon 60 is_set begun
check "the queue moves" flocker move queue --to host-3
setup queue set moved 1
check "the job is finished" soon 60 is_set finished
equal "by the same worker, which began it once" "$before 1" "$(worker 2) $(queue get begun)"

setup flocker move queue --to host-2
setup soon 240 can_fail_over
setup ip link set cable1 down
died=${EPOCHREALTIME/./}
check "another node runs the worker" soon 120 works_on 1 3
pause=$(((${EPOCHREALTIME/./} - died) / 1000))
check "it works again after $pause ms, which is within 15 s" test "$pause" -le 15000
