#!/bin/sh
# Initialises an empty data directory in place, as the official image does, and runs the command.
set -eo pipefail
# shellcheck source=scripts/images/shared/entrypoint.sh
. /usr/local/lib/entrypoint.sh

client() { psql --no-psqlrc --set ON_ERROR_STOP=1 --username "$POSTGRES_USER" "$@"; }

initialise() {
  [ -n "$POSTGRES_PASSWORD" ] || [ "$POSTGRES_HOST_AUTH_METHOD" = trust ] ||
    fail "set POSTGRES_PASSWORD, or POSTGRES_HOST_AUTH_METHOD=trust"
  printf '%s\n' "$POSTGRES_PASSWORD" |
    eval 'initdb --no-instructions --username="$POSTGRES_USER" --pwfile=/dev/fd/0' "$POSTGRES_INITDB_ARGS"
  echo "host all all all ${POSTGRES_HOST_AUTH_METHOD:-scram-sha-256}" >>"$PGDATA/pg_hba.conf"
  export PGPASSWORD="${PGPASSWORD:-$POSTGRES_PASSWORD}"
  pg_ctl --wait --options="-c listen_addresses=''" start
  [ "$POSTGRES_DB" = postgres ] ||
    echo 'CREATE DATABASE :"name"' | client --dbname postgres --set name="$POSTGRES_DB"
  run_init_files client --dbname "$POSTGRES_DB"
  pg_ctl --wait --mode=fast stop
  unset PGPASSWORD
}

case $1 in -*) set -- postgres "$@" ;; esac
if [ "$1" = postgres ]; then
  read_files POSTGRES_PASSWORD POSTGRES_USER POSTGRES_DB POSTGRES_INITDB_ARGS
  export POSTGRES_USER="${POSTGRES_USER:-postgres}"
  export POSTGRES_DB="${POSTGRES_DB:-$POSTGRES_USER}"
  if [ "$(id -u)" = 0 ]; then
    mkdir -p "$PGDATA"
    chmod 700 "$PGDATA"
    find "$PGDATA" ! -user postgres -exec chown postgres:postgres {} +
    exec gosu postgres "$0" "$@"
  fi
  [ -s "$PGDATA/PG_VERSION" ] || initialise
fi
exec "$@"
