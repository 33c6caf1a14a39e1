# Functions for the entry points of the images that follow Docker's official ones.

fail() {
  echo "error: $*" >&2
  exit 1
}

# value_of NAME: prints the variable's value; fails if it is empty or not set.
value_of() { eval "[ -n \"\${$1}\" ] && printf %s \"\${$1}\""; }

# read_files NAME...: sets each variable from the file that NAME_FILE names, if there is one.
read_files() {
  for name in "$@"; do
    path=$(value_of "${name}_FILE") || continue
    [ -z "$(value_of "$name")" ] || fail "both $name and ${name}_FILE are set"
    value=$(cat "$path")
    export "$name=$value"
    unset "${name}_FILE"
  done
}

# run_init_files CLIENT...: runs the scripts in /docker-entrypoint-initdb.d, and pipes its SQL files to the client.
run_init_files() {
  for file in /docker-entrypoint-initdb.d/*; do
    case $file in
      *.sh)
        # shellcheck source=/dev/null # The user's file.
        if [ -x "$file" ]; then "$file"; else . "$file"; fi
        ;;
      *.sql) "$@" <"$file" ;;
      *.sql.gz) gunzip -c "$file" | "$@" ;;
    esac
  done
}

random_hex() { head -c 24 /dev/urandom | od -An -tx1 | tr -d ' \n'; }
