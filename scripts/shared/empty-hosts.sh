# shellcheck shell=bash
# For scripts that run in `hosts --no-agents`: makes three freshly installed machines, and a home directory whose `ssh` reaches them.
# shellcheck source=scripts/shared/hosts.sh
. "$(dirname "${BASH_SOURCE[0]}")/hosts.sh"
# A copy, because the machines' own /var and /root may hide the checkout.
cp -r "$(dirname "${BASH_SOURCE[0]}")"/../../chaos/tests/docker/fixtures/remote/. "$FLOCKER_HOSTS/remote"
machine=$FLOCKER_HOSTS/remote/machine.sh
cd "$FLOCKER_HOSTS" || exit
export HOME=$PWD PATH=$PWD:$PATH LC_ALL=C
unset XDG_CONFIG_HOME FLOCKER_SOCKET FLOCKER_HOST FLOCKER_CONTEXT

fail() {
  tail -n 25 host-*/agent.log output
  "$FLOCKER_BIN" status || true
  echo "FAILED: $*" >&2
  exit 1
}

# await DESCRIPTION COMMAND...
await() { soon 180 "${@:2}" || fail "timed out waiting for $1"; }

# add_nodes BINARY NUMBER...: makes a cluster of these hosts. The login on the second needs sudo.
add_nodes() {
  local host users=('' root ops root)
  for host in "${@:2}"; do
    "$1" node add "${users[host]}@10.77.0.$host" --quiet --name "host-$host" -- \
      --state-dir "$FLOCKER_HOSTS/host-$host/state" --pool-size 1G
  done
}

ssh-keygen -q -t ed25519 -N '' -f id
ssh-keygen -q -t ed25519 -N '' -f host
echo "10.77.0.* $(cat host.pub)" >known_hosts
install /dev/stdin ssh <<EOF
#!/bin/sh
exec /usr/bin/ssh -F /dev/null -i $PWD/id -o UserKnownHostsFile=$PWD/known_hosts "\$@"
EOF
for host in 1 2 3; do "host-$host/enter" "$machine" "$PWD/host-$host" "$PWD"; done
