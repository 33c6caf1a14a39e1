#!/bin/sh
# Runs in a read replica's container. The arguments are an action, and the words of the service's command.
#
#   state  prints the role, the position in the primary's log, and the seconds since it received anything
#   save   writes to disk what is only in memory; prints "durable" if the server never discards data by itself
#   seal   the same before a copy: it applies all that it has received, and a promoted server stops being one
#
# With other software it does nothing.
set -f
action=$1
shift
words=$*

has() { command -v "$1" >/dev/null; }
fail() { echo "$*" >&2; exit 1; }
# A value in $status, whose lines are "NAME: VALUE".
field() { printf '%s\n' "$status" | tr -d '\r' | sed -nE "s/^ *($1): *//p" | head -n 1; }
secret() { if [ -r "$2" ]; then cat "$2"; else printf %s "$1"; fi; }

# The last value of a setting in the command, or in a configuration file that it names.
setting() {
  previous=
  for word in $words; do
    [ "$previous" != "--$1" ] || printf '%s\n' "$word"
    case $word in *.conf) sed -n "s/^ *$1  *//p" "$word" 2>/dev/null ;; esac
    previous=$word
  done | tail -n 1 | tr -d "\"'\r"
}

redis() { "$client" -p "${port:-${REDIS_PORT_NUMBER:-6379}}" "$@"; }

ask_redis() {
  client=$1 port=$(setting port)
  for REDISCLI_AUTH in "$REDISCLI_AUTH" "$(setting requirepass)" "$VALKEY_PASSWORD" \
    "$(secret "$REDIS_PASSWORD" "$REDIS_PASSWORD_FILE")"; do
    export REDISCLI_AUTH
    [ -n "$REDISCLI_AUTH" ] || unset REDISCLI_AUTH
    status=$(redis info replication 2>/dev/null)
    role=$(field role)
    [ -z "$role" ] || break
  done
  [ -n "$role" ] || fail "$client cannot log in"
  if [ "$action" != state ]; then
    [ "$action $role" != 'seal master' ] || redis client pause 60000 write >/dev/null
    while answer=$(redis save); [ "$answer" != OK ]; do
      case $answer in *'in progress'*) sleep 1 ;; *) fail "SAVE failed: $answer" ;; esac
    done
    return 0
  fi
  down=$(field master_link_down_since_seconds)
  case $role,$down in
    master,*) echo promoted ;;
    *,-1) echo broken 0 ;;
    *,) echo following "$(field slave_repl_offset)" "$(field master_last_io_seconds_ago)" ;;
    *) echo waiting "$(field slave_repl_offset)" "$down" ;;
  esac
}

postgres() {
  bitnami=${POSTGRESQL_POSTGRES_PASSWORD:-$POSTGRESQL_PASSWORD}
  PGPASSWORD=$(secret "${POSTGRES_PASSWORD:-${bitnami:-$PGPASSWORD}}" "$POSTGRES_PASSWORD_FILE") \
    psql -XAtw -F ' ' -U "${POSTGRES_USER:-postgres}" -d postgres -c "$1"
}

ask_postgres() {
  case $action in
    save) echo durable ;;
    seal)
      data=$(postgres 'SHOW data_directory') || data=$PGDATA
      [ ! -f "$data/PG_VERSION" ] || touch "$data/standby.signal" ;;
    state) postgres "SELECT
      CASE WHEN NOT pg_is_in_recovery() THEN 'promoted'
        WHEN EXISTS (SELECT FROM pg_stat_wal_receiver WHERE status = 'streaming') THEN 'following' ELSE 'waiting' END,
      coalesce(greatest(pg_last_wal_receive_lsn(), pg_last_wal_replay_lsn()) - '0/0', 0),
      (SELECT greatest(0, extract(epoch FROM now() - max(modification)))::bigint FROM pg_ls_waldir())" ;;
  esac
}

sql() {
  # A Bitnami replica is given only its primary's password.
  inherited=$(secret "${MARIADB_MASTER_ROOT_PASSWORD:-$MYSQL_MASTER_ROOT_PASSWORD}" "$MARIADB_MASTER_ROOT_PASSWORD_FILE")
  MYSQL_PWD=$(secret "${MARIADB_ROOT_PASSWORD:-${MYSQL_ROOT_PASSWORD:-${MYSQL_PWD:-$inherited}}}" \
    "${MARIADB_ROOT_PASSWORD_FILE:-$MYSQL_ROOT_PASSWORD_FILE}") "$client" -u root -E -e "$1"
}

read_mysql_status() {
  also='SELECT @@read_only AS read_only, @@datadir AS datadir'
  status=$(sql "SHOW REPLICA STATUS; $also" 2>/dev/null || sql "SHOW SLAVE STATUS; $also") || exit 1
}

ask_mysql() {
  client=$1
  [ "$action" != save ] || { echo durable; return; }
  read_mysql_status
  # A restart discards the relay log.
  while [ "$action $(field '.*_SQL_Running')" = 'seal Yes' ]; do
    case $(field '.*_SQL_Running_State') in *'has read all relay log'*) return 0 ;; esac
    sleep 1
    read_mysql_status
  done
  case $(field '.*_IO_Running'),$(field '.*_SQL_Running'),$(field read_only),$(field Last_SQL_Errno) in
    Yes,Yes,*) role=following ;;
    Connecting,Yes,* | Preparing,Yes,*) role=waiting ;;
    No,No,0,0 | No,No,OFF,0 | ,,0, | ,,OFF,) echo promoted; return ;;
    *) echo broken 0; return ;;
  esac
  file=$(field 'Master_Log_File|Source_Log_File' | sed 's/.*\.0*//')
  written=$(stat -c %Y "$(field datadir)/$(field Relay_Log_File)")
  echo "$role $(((${file:-0} << 40) + $(field 'Read_.*_Log_Pos'))) ${written:+$(($(date +%s) - written))}"
}

if has psql; then ask_postgres
elif has mariadb; then ask_mysql mariadb
elif has mysql; then ask_mysql mysql
elif has redis-cli; then ask_redis redis-cli
elif has valkey-cli; then ask_redis valkey-cli
elif has keydb-cli; then ask_redis keydb-cli
fi
