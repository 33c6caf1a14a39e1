#!/bin/sh
# As in the official image, a directory without PG_VERSION becomes a new, empty database.
set -e
if ! [ -s "$PGDATA/PG_VERSION" ]; then
  initdb --username=postgres --auth=trust --data-checksums --no-instructions >&2
  echo 'host all all all trust' >>"$PGDATA/pg_hba.conf"
fi
exec postgres -c listen_addresses='*'
