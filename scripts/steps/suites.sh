# shellcheck shell=bash
# The long suites, which run on demand. All but `fuzz`, `mutants`, `simulate` and `agents_long` need root.

# A release needs these to have passed on some commit since the release before it.
groups['long']="server power_cuts openzfs fuzz mutants simulate$(printf ' upgrade_from_%s' "${releases[@]:0:${#releases[@]}-1}")"
# Run one of these after changing what it checks.
groups['topics']='agents_long sequences faults recovery databases applications operations members sessions newest_docker platforms'

# FLOCKER_OLD_RELEASE names the files of the release to upgrade from.
step_server() {
  local old="${FLOCKER_OLD_RELEASE:-}"
  need_candidate
  [ -n "$old" ] || need_old_release "${releases[-1]}"
  [ -f "$old/install.sh" ] || fail "$old has no install.sh: the step 'server' needs all files of a release"
  need_packages e2fsprogs jq mmdebstrap
  need_qemu
  scripts/checks/server "$old" "$new_release"
}

step_power_cuts() {
  need_release_files
  need_packages e2fsprogs mmdebstrap
  need_qemu
  scripts/checks/power-cuts "$new_release/$native_binary"
}

step_openzfs() {
  need_packages busybox-static cpio gcc make
  need_qemu
  scripts/openzfs
}

# The same inputs each time, so that a failure comes from the change. With FUZZ_SECONDS, an optimised search.
step_fuzz() {
  export FUZZ_SEED="${FUZZ_SEED:-1}"
  if [ -n "${FUZZ_SECONDS:-}" ]; then scripts/fuzz all "$FUZZ_SECONDS"; else scripts/fuzz --short; fi
}

step_mutants() {
  command -v rsync >/dev/null || need_packages rsync
  scripts/mutants
}

step_simulate() {
  # flocker-fuzz has no library. It depends on the whole product, so the dependencies keep their features.
  build_options=(--config .config/simulate.toml --package flocker-gossip --package flocker-fuzz --lib)
  run "$simulations"
  local filter='test(/::leases_hold/)
    | test(/::a_large_mesh_keeps_one_master_each$/) | test(/::a_large_mesh_converges_after_faults$/)'
  require_matches "$filter"
  FLOCKER_LEASE_SEEDS="${FLOCKER_LEASE_SEEDS:-1000}" run "$filter" --run-ignored all --success-output immediate
}

step_agents_long() {
  scripts/simulate --count 1000 --coverage
  scripts/simulate --model --count 2000 --coverage
  scripts/simulate --planner --count 2000
}

# CI runs a few sequences of each kind.
step_sequences() {
  need_system
  local filter='test(/::random_edits_and_commands_/) | test(/^sessions::differential::/)'
  require_matches "$filter"
  FLOCKER_PROJECT_SEEDS=2000 FLOCKER_SEQUENCES=5000 FLOCKER_TEST_LIMIT="${FLOCKER_TEST_LIMIT:-0}" \
    run "$filter" --success-output immediate
}

step_faults() {
  need_release
  "$target_dir/release/nemesis" run --rounds 10
  scripts/checks/full-disk 30
}

step_recovery() {
  FLOCKER_TEST_LIMIT="${FLOCKER_TEST_LIMIT:-0}" docker_tests "$docker & test(/::backups_outlast_faults/)" --run-ignored only
  scripts/checks/restore-points
  scripts/checks/ways-back
  scripts/checks/log-directory
}

step_databases() {
  need_release
  scripts/checks/databases
}

step_applications() {
  docker_tests "$docker & ($long_tests | $image_tests)"
  docker_tests "$docker & (test(/::redmine_moves_/) | test(/::wordpress_moves_from_docker_compose_/)
    | test(/::a_scheduled_job_/) | test(/::every_host_reboots_/))" --run-ignored only
  scripts/compose-differential --clusters
  scripts/compose-differential --manuals
  need_packages amqp-tools git ldap-utils mosquitto-clients
  scripts/checks/stock-applications
}

step_operations() {
  need_release
  need_backup_tools
  need_compose
  need_packages bind9-dnsutils debootstrap knot lego openssl python3-venv vde-switch vde-wirefilter
  command -v nginx >/dev/null || need_packages nginx-light
  command -v promtool >/dev/null || need_packages prometheus
  promtool check rules --lint-fatal docs/alerts.yml
  scripts/checks/nginx-paths
  scripts/checks/guide
  scripts/checks/runbooks
  scripts/checks/runbooks smaller
  scripts/checks/hosts
  scripts/checks/address
  scripts/checks/reboot "$FLOCKER_BIN"
  scripts/benchmarks/stalls
  scripts/benchmarks/saving failover
}

step_members() {
  local example
  need_release
  for example in etcd postgres-patroni galera mongodb redis-sentinel; do scripts/checks/members "$example" 2; done
  scripts/checks/five-members etcd
  scripts/checks/five-members zookeeper
  scripts/checks/replace
  scripts/checks/pairs 10
  scripts/checks/writer
  has_compose_files 'the recognition of members' || return 0
  scripts/checks/recognition "${FLOCKER_CLUSTER_FILES:-../shared/compose/clusters}" "$compose_files"
}

# With servers that Debian lacks. They run as nobody, who may be unable to read the checkout, so they are in /opt.
step_sessions() {
  local mysql=/opt/flocker-test-mysql newest=/opt/flocker-test-databases redis=/opt/flocker-test-redis prefix version
  need_release
  need_conda "$mysql" mysqld mysql-server=8.4 mysql-client=8.4
  need_conda "$newest" postgres postgresql=18 valkey-server=9
  need_conda "$redis" redis-server redis-server=8
  scripts/checks/sql-clients
  FLOCKER_MYSQL_BIN="$mysql/bin" run 'test(/^sessions::mysql::/)' --run-ignored only
  for prefix in "$redis" "$newest"; do
    PATH="$prefix/bin:$PATH" run 'test(/^sessions::redis::/) | test(/::redis::command_docs::/)' --run-ignored all
  done
  # The clients of PostgreSQL 18: with a server that lacks protocol 3.2, and with their own in both versions.
  export PATH="$newest/bin:$PATH"
  PGMAXPROTOCOLVERSION=3.2 run 'test(/^sessions::postgres::/)'
  export FLOCKER_POSTGRES_BIN="$newest/bin"
  run 'test(/::shipping::postgres::/)'
  for version in 3.0 3.2; do PGMAXPROTOCOLVERSION="$version" run 'test(/^sessions::postgres::/)'; done
}

# The Docker tests again, with each image store of Debian's newest engine.
step_newest_docker() {
  local store launcher
  need_packages debian-archive-keyring
  for store in overlay2 containerd; do
    launcher=(scripts/newest-docker "$store")
    docker_tests "$docker"
  done
}

step_platforms() {
  need_packages debian-archive-keyring gcc-aarch64-linux-gnu libc6-arm64-cross libc6-dev-arm64-cross python3-venv qemu-user
  scripts/release --out "$scratch/platforms" linux-aarch64 macos-aarch64 macos-x86_64
  # The tests and tools for arm64. The line above has installed the target.
  CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_LINKER=aarch64-linux-gnu-gcc \
    cargo check --locked --workspace --all-targets --features libzfs --target aarch64-unknown-linux-gnu --target-dir "$check_dir"
}
