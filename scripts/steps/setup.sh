# shellcheck shell=bash
# What the steps of scripts/test share: their environment, tools, builds and the test runner.

target_dir="$(realpath -m "${CARGO_TARGET_DIR:-target}")"
tools="$target_dir/tools"
# The steps that only type-check build here. Cargo locks a build directory, and they run beside other steps.
check_dir="$target_dir/check"
export PATH="$PATH:$tools/bin"
# Half of the simulations' seeds are new in each run; a failure prints the one to replay.
export FLOCKER_SIMULATION_FRESH="${FLOCKER_SIMULATION_FRESH:-$(date +%s)}"
# Compose files that other projects published. They belong to their authors, so they lie beside the checkout.
compose_files="${FLOCKER_COMPOSE_FILES:-../shared/compose/real}"

loopback='binary_id(flocker-chaos::loopback)'
storage='binary_id(flocker-chaos::storage)'
docker='binary_id(flocker-chaos::docker)'
simulations='(package(flocker-gossip) - default() - test(/_as_root$/))'

scratch="$(mktemp -d)"
clean_up() {
  local job
  for job in $(jobs -pr); do kill -- "$job" "-$job" 2>/dev/null || true; done
  rm -rf "$scratch"
}
trap clean_up EXIT
trap 'exit 130' INT

fail() {
  echo "scripts/test: $*" >&2
  exit 1
}

# not_run WHAT: names work that this step leaves out because something is missing. Its result is then `incomplete`.
not_run() { echo "not run: $*" | tee --append "$scratch/$step.not-run"; }

# has_compose_files WHAT: fails, and names WHAT as not run, if the published Compose files are missing.
has_compose_files() {
  [ ! -d "$compose_files" ] || return 0
  not_run "$1 (there is no directory $compose_files: set FLOCKER_COMPOSE_FILES)"
  return 1
}

# Tools.

# need_cargo_tool NAME VERSION: prebuilt from conda-forge where micromamba is installed, or else from source.
need_cargo_tool() {
  local name="$1" version="$2"
  command -v "$name" >/dev/null && return
  echo "installing $name $version in $tools"
  if command -v micromamba >/dev/null &&
    micromamba create --quiet --yes --prefix "$tools/$name" --channel conda-forge "$name=$version"; then
    mkdir -p "$tools/bin"
    ln -sf "../$name/bin/$name" "$tools/bin/$name"
  else
    CARGO_PROFILE_DEV_DEBUG=false cargo install --quiet --locked --debug --root "$tools" "$name@$version"
  fi
}

# need_conda PREFIX PROGRAM PACKAGE...: installs these packages from conda-forge, unless the prefix has the program.
need_conda() {
  [ ! -x "$1/bin/$2" ] || return 0
  command -v micromamba >/dev/null || fail "the step '$step' needs micromamba, to install ${*:3} from conda-forge"
  micromamba create --quiet --yes --prefix "$1" --channel conda-forge "${@:3}"
}

# Installs those of these Debian packages that are missing.
need_packages() {
  local missing=() package
  for package in "$@"; do
    dpkg-query --show --showformat '${db:Status-Status}\n' "$package" 2>/dev/null | grep -qx installed ||
      missing+=("$package")
  done
  [ ${#missing[@]} -gt 0 ] || return 0
  [ "$(id -u)" = 0 ] || fail "install these packages first, or run this as root: ${missing[*]}"
  export DEBIAN_FRONTEND=noninteractive
  apt-get update --quiet=2
  # It replaces busybox. No other package may be removed for the tests, such as another Docker.
  if [[ " ${missing[*]} " == *" busybox-static "* ]]; then
    apt-get install --quiet=2 --yes --no-install-recommends busybox-static
  fi
  apt-get install --quiet=2 --yes --no-install-recommends --no-remove "${missing[@]}"
}

# Unpacks Debian's QEMU with the dependencies that are missing. Installing it would remove a qemu-utils from backports.
need_qemu() {
  command -v qemu-system-x86_64 >/dev/null && return
  local root="$tools/qemu" file
  apt-get update --quiet=2
  mkdir -p "$scratch/qemu" "$root"
  apt-get install --simulate --no-install-recommends qemu-system-x86 | awk '$1 == "Inst" { print $2 }' |
    (cd "$scratch/qemu" && xargs apt-get download --quiet=2 -o APT::Sandbox::User=root)
  for file in "$scratch"/qemu/*.deb; do dpkg-deb --extract "$file" "$root"; done
  install -D /dev/stdin "$tools/bin/qemu-system-x86_64" <<'END'
#!/bin/sh
root=$(dirname "$0")/../qemu
export LD_LIBRARY_PATH="$root/usr/lib/x86_64-linux-gnu:$root/lib/x86_64-linux-gnu" QEMU_MODULE_DIR="$root/usr/lib/x86_64-linux-gnu/qemu"
exec "$root/usr/bin/qemu-system-x86_64" -L "$root/usr/share/seabios" -L "$root/usr/share/qemu" "$@"
END
}

need_system() {
  [ "$(id -u)" = 0 ] || fail "the step '$step' needs root"
  need_packages btrfs-progs busybox-static chromium curl docker-compose docker-registry docker.io g++ iproute2 iptables jq runsc \
    libdbd-mysql-perl libnet-ssleay-perl mariadb-server nghttp2-client openssh-client openssh-server pebble php-cli postgresql \
    python3 python3-pymysql redis-server ruby shellcheck strace sudo swaks zfs-fuse
}

# Debian's restic is too old, and it has no S3 server. SeaweedFS 4.18 keeps a core busy.
need_backup_tools() {
  PATH="$tools/backup/bin:$PATH"
  hash restic weed 2>/dev/null || need_conda "$tools/backup" weed restic=0.18 seaweedfs=4.09
}

need_compose() {
  [ -z "${COMPOSE_BIN:-}" ] || return 0
  need_conda "$tools/compose" docker-compose 'docker-compose>=5'
  export COMPOSE_BIN="$tools/compose/bin/docker-compose"
}

# Builds.

# Exports the optimised binary and the launcher of test hosts, unless the caller has chosen them.
need_release() {
  need_system
  if [ -z "${FLOCKER_BIN:-}" ] || [ -z "${HOSTS_BIN:-}" ]; then build_release; fi
  export FLOCKER_BIN="${FLOCKER_BIN:-$target_dir/release/flocker}" HOSTS_BIN="${HOSTS_BIN:-$target_dir/release/hosts}"
}
build_release() { scripts/build --package flocker-chaos; }

# Cargo's options for the build of the tests. With fewer packages than the workspace, the dependencies would have
# other features and be built again.
build_options=(--workspace --tests)
# Selects only the tests that start agents, whose build takes about half as long.
use_chaos_tests() { build_options=(--workspace --test loopback --test storage --test docker); }

# Builds the tests once in a run of scripts/test, and sets $binaries to their description for nextest.
need_tests() {
  binaries="$scratch/$(cksum <<<"${build_options[*]}" | cut -d ' ' -f 1).json"
  [ ! -s "$binaries" ] || return 0
  need_cargo_tool cargo-nextest 0.9.132 >&2
  cargo metadata --locked --format-version 1 --no-deps >"$scratch/cargo.json" || fail "cannot read the workspace"
  cargo nextest list --locked "${build_options[@]}" --list-type binaries-only --message-format json >"$binaries" ||
    fail "cannot build the tests"
}

# Tests.

# A command that starts nextest.
launcher=()
nextest() {
  need_tests
  local limit=()
  [ -z "${FLOCKER_TEST_LIMIT:-}" ] || limit=(env NEXTEST_PROFILE=unlimited timeout --foreground "$FLOCKER_TEST_LIMIT")
  "${launcher[@]}" "${limit[@]}" cargo nextest "$1" --cargo-metadata "$scratch/cargo.json" --binaries-metadata "$binaries" "${@:2}"
}
# run FILTER [OPTION...]: fails if the filter matches no test.
run() { nextest run --no-tests fail --ignore-default-filter -E "$@"; }
# list FILTER [OPTION...]: prints "BINARY NAME" for each test.
list() { nextest list --message-format oneline --ignore-default-filter -E "$@"; }

# Fails unless each `test(/REGEX/)` in the text matches a test: in a union, nextest would not notice.
require_matches() {
  local names pattern
  names="$(list 'all()' --run-ignored all | cut -d ' ' -f 2)"
  while read -r pattern; do
    grep -qE -- "$pattern" <<<"$names" || fail "no test matches /$pattern/: was it renamed?"
  done < <(grep -v '^#' <<<"$1" | grep -oP 'test\(/\K.*?(?=/\))')
}
