# shellcheck shell=bash
# What every check in this directory starts with. A check runs in an empty directory, goes on after a failed
# assertion, and passes only if it exits with 0, asserted something, and no assertion failed.
set -u
# shellcheck source=scripts/shared/hosts.sh
. "$(dirname "${BASH_SOURCE[0]}")/../../scripts/shared/hosts.sh" || exit 2
soon_interval=0.5
work=$(mktemp -d) && mkdir "$work/project" && cd "$work/project" || exit 2

# The results are in a file, so that those of subshells count.
finish() {
  local status=$?
  if ! [ -s "$work/results" ] || grep -q ^FAILED "$work/results"; then status=$((status ? status : 1)); fi
  rm -rf --one-file-system "$work"
  exit "$status"
}
trap finish EXIT
pass() { echo "ok     $*" | tee -a "$work/results"; }
fail() { echo "FAILED $*" | tee -a "$work/results"; }

# setup COMMAND...: ends the check if the command fails.
setup() { "$@" || { fail "setup: $*" >&2; exit 2; }; }
# check WHAT COMMAND...: asserts that the command succeeds.
check() { if "${@:2}"; then pass "$1"; else fail "$1"; fi; }
# refute WHAT COMMAND...: asserts that the command fails.
refute() { if "${@:2}"; then fail "$1"; else pass "$1"; fi; }
# equal WHAT EXPECTED ACTUAL
equal() { if [ "$2" = "$3" ]; then pass "$1"; else fail "$1: expected '$2', got '$3'"; fi; }

host_directory() { echo "${FLOCKER_SOCKET%/*/*}/host-$1"; }
# on N COMMAND...: `docker` and `flocker` in the command talk to host N.
on() {
  local directory
  directory=$(host_directory "$1")
  DOCKER_HOST=unix://$directory/docker.sock FLOCKER_SOCKET=$directory/api.sock "${@:2}"
}
# restart_docker N: stops the Docker daemon of host N as a shutdown does, and starts it again.
restart_docker() {
  local dockerd agent words
  dockerd=$(pgrep -of "^dockerd .*$(host_directory "$1")/docker ") &&
    agent=$(pgrep -of "^[^ ]*flocker up --name host-$1 .*${FLOCKER_SOCKET%/*/*}/") || return
  mapfile -d '' words <"/proc/$dockerd/cmdline"
  kill -TERM "$dockerd" && soon 60 test ! -e "/proc/$dockerd" || return
  (nsenter --target "$agent" --net --mount --pid -- "${words[@]}" >/dev/null 2>&1 &)
  soon 60 on "$1" docker version
}
