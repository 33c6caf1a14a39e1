#!/bin/sh
# Migrates the database before `rails`, as the official image does, and runs the command.
set -eo pipefail
# shellcheck source=scripts/images/shared/entrypoint.sh
. /usr/local/lib/entrypoint.sh

if [ "$1" = rails ] || [ "$1" = rake ]; then
  read_files REDMINE_DB_POSTGRES REDMINE_DB_PORT REDMINE_DB_USERNAME REDMINE_DB_PASSWORD REDMINE_DB_DATABASE \
    REDMINE_DB_ENCODING REDMINE_SECRET_KEY_BASE
  [ -n "$REDMINE_DB_POSTGRES" ] || fail "set REDMINE_DB_POSTGRES: this image has no other database adapter"
  if [ "$(id -u)" = 0 ]; then
    find files ! -user redmine -exec chown redmine:redmine {} +
    exec gosu redmine "$0" "$@"
  fi
  export SECRET_KEY_BASE="${SECRET_KEY_BASE:-${REDMINE_SECRET_KEY_BASE:-$(random_hex)}}"
  if [ "$1" = rails ]; then
    [ -n "$REDMINE_NO_DB_MIGRATE" ] || rake db:migrate
    [ -z "$REDMINE_PLUGINS_MIGRATE" ] || rake redmine:plugins:migrate
  fi
  rm -f tmp/pids/server.pid
fi
exec "$@"
