#!/bin/busybox sh
# shellcheck shell=bash
# Upgrades in place as the popular scripts do: it moves the files aside, and has pg_upgrade link them into a new
# directory. pg_upgrade is killed when it prints $KILL_AT, if that is set.
set -eo pipefail
export PATH=/opt/new/bin:/bin
cd "$PGDATA/.."
if [ -e old ]; then
  echo "an earlier upgrade has not finished" >&2
  exit 1
fi
if [ "$(cat "$PGDATA/PG_VERSION")" != "$(postgres --version | grep -o '[0-9]\+' | sed -n 1p)" ]; then
  mkdir -m 700 old
  mv "$PGDATA"/* old
  initdb --pgdata=new --username=postgres --auth=trust --data-checksums --no-instructions
  sh -c 'echo $$ >/tmp/pid && exec "$@"' sh \
    pg_upgrade --link --old-bindir=/opt/old/bin --old-datadir=old --new-datadir=new --socketdir=/tmp |
    while read -r line; do
      echo "$line"
      case $line in *"${KILL_AT:-never}"*) kill -KILL "$(cat /tmp/pid)" ;; esac
    done
  mv old/pg_hba.conf new
  mv new/* "$PGDATA"
  rm -r old new delete_old_cluster.sh
fi
exec serve
