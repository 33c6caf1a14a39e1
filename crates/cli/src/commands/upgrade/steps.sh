#!/bin/sh
# The steps of `flocker upgrade` on a node, as root: STEP [RUN [ARGUMENT]]
set -eu
installed=/usr/bin/flocker staged=/usr/bin/.flocker-new previous=/usr/bin/.flocker-previous
reader=/usr/bin/.flocker-reader
journal=/var/lib/flocker-upgrade owner=/run/flocker-upgrade.owner

fail() {
  echo "$1" >&2
  exit 1
}

checksum() { sha256sum <"$1" | cut -d " " -f 1; }

# The running binary, which a package may have replaced on the disk.
running() {
  exe=/proc/$(systemctl show --value --property MainPID flocker)/exe
  case $(readlink "$exe") in "$installed" | "$installed (deleted)") echo "$exe" ;; esac
}

# The settings that decide which changes of this release need action here.
survey() {
  config=/etc/flocker/flocker.conf
  if grep -Eqs "^[^#=]*=([[:space:]]*[\"']|.*[[:space:]]#)|$(printf "\r")." "$config"; then echo quoted=yes; fi
  exe=$(running)
  if grep -iqsz "^https_proxy=." "${exe%/exe}/environ"; then echo proxy=yes; fi
  if grep -Eqs "^[[:space:]]*log[[:space:]]*=.*flocker::" "$config" ||
    grep -qsz "^FLOCKER_LOG=.*flocker::" "${exe%/exe}/environ"; then echo log-filter=yes; fi
  socket=$(sed -n "s/^docker *= *//p" "$config" 2>/dev/null | tail -n 1)
  [ -n "$socket" ] || [ -S "${socket:=/var/run/docker.sock}" ] || return 0
  if driver=$(timeout 20 docker -H "unix://$socket" info --format "{{.LoggingDriver}}") &&
    networks=$(timeout 20 docker -H "unix://$socket" ps --format "{{.Networks}}"); then
    echo "log-driver=$driver"
    echo "storage-driver=$(timeout 20 docker -H "unix://$socket" info --format "{{.Driver}}")"
    if timeout 20 docker -H "unix://$socket" ps --filter network=bridge --format "guard={{.Label \"org.flocker.guard\"}}" |
      grep -qx guard=; then echo other-on-bridge=yes; fi
    if grep -qs max-size /etc/docker/daemon.json; then echo log-limit=yes; fi
    echo "$networks" | tr , "\n" | sort -u | sed "s,.*,network/&=yes,"
  else
    echo unread=Docker
  fi
}

# Has the new binary read a copy of the map. The agent goes on writing, so a copy counts only if it is still equal afterwards.
effects() {
  copy=
  trap "rm -f \"\$reader\" \"\$copy\"" EXIT
  trap "exit 1" HUP PIPE
  exe=$(running)
  map=$(find "${exe%/exe}/fd" -lname "*/map.redb" -print -quit)
  [ -n "$map" ] || fail "the agent has no map open"
  copy=$(mktemp)
  for _ in 1 2 3 4 5 6 7 8 9 10; do
    cat "$map" >"$copy"
    if cmp -s "$map" "$copy"; then
      "$reader" --json upgrade-effects "$copy"
      return
    fi
    sleep 1
  done
  fail "the map keeps changing"
}

# One script does all of it, so that losing the client does not leave the agent stopped.
start_staged() {
  trap "" HUP PIPE
  systemctl daemon-reload
  systemctl stop flocker
  mv -f "$staged" "$installed"
  sync /usr/bin
  systemctl reset-failed flocker 2>/dev/null || true
  systemctl restart --no-block flocker
}

case $1 in
  inspect | survey | effects | claim) ;;
  *) [ "$(cat "$owner")" = "$2" ] || fail "another upgrade has taken over, or the machine has rebooted" ;;
esac

case $1 in
  inspect)
    exe=$(running)
    echo "arch=$(uname -m)"
    sum=$(checksum "$installed")
    echo "installed=$sum"
    if [ -n "$exe" ]; then
      [ "$(readlink "$exe")" = "$installed" ] || sum=$(checksum "$exe")
      echo "running=$sum"
    fi
    [ ! -e "$journal" ] || printf "journal=%s\n" "$(cat "$journal")"
    ;;
  survey) survey ;;
  effects) effects ;;
  claim) echo "$2" >"$owner" ;;
  confirm-claim) ;;
  check)
    "$staged" config show --local >/dev/null
    "$staged" --version
    ;;
  unstage) rm -f "$staged" ;;
  begin)
    cp -f "$(running)" "$previous"
    printf %s "$3" >"$journal.new"
    sync "$previous" "$journal.new"
    mv -f "$journal.new" "$journal"
    sync /var/lib
    ;;
  install)
    [ "$(checksum "$staged")" = "$3" ] || fail "$staged does not match its checksum"
    start_staged
    ;;
  revert)
    install -m 755 "$previous" "$staged"
    sync "$staged"
    start_staged
    ;;
  finish) rm -f "$journal" "$previous" "$staged" ;;
  *) fail "unknown step: $1" ;;
esac
