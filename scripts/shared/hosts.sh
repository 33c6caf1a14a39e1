# shellcheck shell=bash
# Starts simulated hosts and waits for conditions. Python scripts have `start_hosts` in hosts.py and `wait_for` in commands.py.

# start_hosts OPTION... -- COMMAND...: replaces this shell with the command, beside new hosts. The options are those of
# scripts/hosts. The command is usually the calling script, and the function returns only in that second run.
# FLOCKER_BIN and HOSTS_BIN name binaries that are already built.
start_hosts() {
  local name script
  script=$(realpath "$0")
  [ "${FLOCKER_BESIDE_HOSTS:-}" != "$script" ] || return 0
  [[ ${FLOCKER_BIN:-/} = */* ]] || FLOCKER_BIN=./$FLOCKER_BIN
  for name in FLOCKER_BIN COMPOSE_BIN; do
    if [[ ${!name:-} = */* ]]; then export "$name=$(realpath --no-symlinks "${!name}")"; fi
  done
  FLOCKER_BESIDE_HOSTS=$script exec "${HOSTS_BIN:-$(dirname "${BASH_SOURCE[0]}")/../hosts}" "$@"
}

# soon SECONDS COMMAND...: repeats the command until it succeeds, and fails if it has not by then.
# It sleeps for $soon_interval between attempts, and leaves the last attempt's output in the file $soon_output.
soon() {
  local deadline=$((SECONDS + $1))
  until "${@:2}" >"${soon_output:-/dev/null}" 2>&1; do
    ((SECONDS < deadline)) || { echo "no success in $1 s: ${*:2}" >&2 && return 1; }
    sleep "${soon_interval:-0.2}"
  done
}
