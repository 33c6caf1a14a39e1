# shellcheck shell=bash
# Compares the containers that a command names with Docker's events. It needs empty-hosts.sh.
# Both are turned into a line "ACTION SERVICE NODE" for each stop and each start.

# record_events NUMBER...: follows these hosts from now on. Docker itself keeps only its latest events.
record_events() {
  local host
  local format='{{.Action}} {{index .Actor.Attributes "com.docker.compose.project"}}-{{index .Actor.Attributes "com.docker.compose.service"}}'
  recorders=()
  for host; do
    docker --host "unix://$FLOCKER_HOSTS/host-$host/docker.sock" events --since "$(date +%s.%N)" --format "$format host-$host" \
      --filter event=start --filter event=die --filter label=com.docker.compose.service >"events-$host" 2>>events.log &
    recorders+=($!)
    disown
  done
}

# The services of a clone have their project in their names, and those of `shop` and `mail` do not.
recorded_events() { sed -E 's/^die /stop /; s/ (shop|mail)-/ /' events-* | sort; }

# named_events OUTPUT
named_events() {
  sed 's/ on another node/ on */' "$1" | awk '$1 ~ /^(stop|start|restart)$/ && $3 == "on" {
    for (left = NF > 4 ? substr($5, 2) + 0 : 1; left > 0; left--) {
      if ($1 != "start") print "stop", $2, $4
      if ($1 != "stop") print "start", $2, $4
    }
  }' | sort
}

names_all_events() { diff <(named_events "$1") <(recorded_events); }

# require_events_named DRY-RUN RESULT: waits for the work in the background, and ends the recording.
# Both outputs must name exactly what has happened. Only a dry run that says "another node" may name more.
require_events_named() {
  local unnamed
  soon 120 names_all_events "$2" || names_all_events "$2" || fail "the result (<) differs from Docker's events (>)"
  kill "${recorders[@]}" || fail "a host's events are incomplete: $(cat events.log)"
  [ -n "$(recorded_events)" ] || fail "no container has stopped or started"
  if grep -q ' on another node' "$1"; then
    unnamed=$(comm -13 <(named_events "$1") <(recorded_events) | sed 's/[^ ]*$/*/' | sort | comm -13 <(named_events "$1") -)
    [ -z "$unnamed" ] || fail "the dry run left out: $unnamed"
  else
    names_all_events "$1" || fail "the dry run (<) differs from Docker's events (>)"
  fi
  echo "the result named all $(recorded_events | wc -l) stops and starts, and the dry run $(named_events "$1" | wc -l)"
}
