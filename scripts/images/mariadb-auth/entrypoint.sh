#!/bin/sh
# Initialises an empty data directory in place, as the official image does, and runs the command.
# Each MARIADB_* variable may also be given as MYSQL_*.
set -eo pipefail
# shellcheck source=scripts/images/shared/entrypoint.sh
. /usr/local/lib/entrypoint.sh
data=/var/lib/mysql

read_variables() {
  for key in ROOT_PASSWORD RANDOM_ROOT_PASSWORD ROOT_HOST DATABASE USER PASSWORD; do
    read_files "MARIADB_$key" "MYSQL_$key"
    value=$(value_of "MARIADB_$key" || value_of "MYSQL_$key" || true)
    export "MARIADB_$key=$value"
  done
}

literal() { printf "'%s'" "$(printf %s "$1" | sed "s/['\\\\]/&&/g")"; }
# shellcheck disable=SC2016 # The backticks are SQL's.
identifier() { printf '`%s`' "$(printf %s "$1" | sed 's/`/``/g')"; }

accounts() {
  echo "DELETE FROM mysql.global_priv WHERE host <> 'localhost'; FLUSH PRIVILEGES;"
  for host in localhost "${MARIADB_ROOT_HOST:-%}"; do
    account="root@$(literal "$host")"
    echo "CREATE USER IF NOT EXISTS $account; GRANT ALL ON *.* TO $account WITH GRANT OPTION;"
    printf '%s\n' "ALTER USER $account IDENTIFIED BY $(literal "$MARIADB_ROOT_PASSWORD");"
  done
  [ -z "$MARIADB_DATABASE" ] || printf '%s\n' "CREATE DATABASE $(identifier "$MARIADB_DATABASE");"
  [ -n "$MARIADB_USER" ] && [ -n "$MARIADB_PASSWORD" ] || return 0
  account="$(literal "$MARIADB_USER")@'%'"
  printf '%s\n' "CREATE USER $account IDENTIFIED BY $(literal "$MARIADB_PASSWORD");"
  [ -z "$MARIADB_DATABASE" ] || printf '%s\n' "GRANT ALL ON $(identifier "$MARIADB_DATABASE").* TO $account;"
}

client() { MYSQL_PWD=$MARIADB_ROOT_PASSWORD mariadb --user=root --database="$MARIADB_DATABASE"; }

initialise() {
  if [ -n "$MARIADB_RANDOM_ROOT_PASSWORD" ]; then
    MARIADB_ROOT_PASSWORD=$(random_hex)
    echo "GENERATED ROOT PASSWORD: $MARIADB_ROOT_PASSWORD"
  fi
  [ -n "$MARIADB_ROOT_PASSWORD$MARIADB_ALLOW_EMPTY_ROOT_PASSWORD$MYSQL_ALLOW_EMPTY_PASSWORD" ] ||
    fail "set MARIADB_ROOT_PASSWORD, MARIADB_RANDOM_ROOT_PASSWORD or MARIADB_ALLOW_EMPTY_ROOT_PASSWORD"
  mariadb-install-db --datadir=$data --auth-root-authentication-method=normal --force --skip-test-db >/dev/null
  "$@" --skip-networking &
  server=$!
  until mariadb --user=root --execute='SELECT 1' >/dev/null 2>&1; do
    kill -0 $server || fail "the temporary server has exited"
    sleep 0.2
  done
  accounts | mariadb --user=root --binary-mode
  run_init_files client
  kill $server
  wait $server
}

case $1 in -*) set -- mariadbd "$@" ;; esac
if [ "$1" = mariadbd ] || [ "$1" = mysqld ]; then
  shift
  set -- mariadbd "$@"
  read_variables
  if [ "$(id -u)" = 0 ]; then
    find $data ! -user mysql -exec chown mysql:mysql {} +
    exec gosu mysql "$0" "$@"
  fi
  [ -d $data/mysql ] || initialise "$@"
fi
exec "$@"
