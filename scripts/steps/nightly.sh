# shellcheck shell=bash
# What needs the speed of the optimised binary, or takes too long for CI. As root.

groups['nightly']='release package agents deadlines storage docker containerd_store compose_behaviour private_values etcd upgrade nemesis doc macos'

# The last crates of the optimised build leave a core idle, which the build of the tests uses.
step_release() {
  need_system
  use_chaos_tests
  (renice 19 "$BASHPID" >/dev/null && need_tests) &
  local tests=$! status=0
  build_release || status=$?
  wait "$tests"
  return "$status"
}

step_doc() { RUSTDOCFLAGS="-D warnings" cargo doc --locked --workspace --no-deps --all-features --target-dir "$check_dir"; }

step_macos() {
  python3 -c 'import ensurepip' 2>/dev/null || need_packages python3-venv
  scripts/release --check macos-aarch64
}

step_package() {
  local package work
  work="$(mktemp -d)"
  need_release
  package="$(DPKG_DEB_COMPRESSOR_LEVEL=1 scripts/package "$work" "$(dpkg --print-architecture)" "$FLOCKER_BIN")"
  dpkg-deb --extract "$package" "$work"
  grep --quiet --text 'libzfs\.so' "$work/usr/bin/flocker"
  test -s "$work/usr/share/man/man1/flocker-status.1.gz" -a -s "$work/usr/share/bash-completion/completions/flocker"
  "$work/usr/bin/flocker" demo --once
  rm -r "$work"
}

# The release build has a slower simulation than scripts/simulate, but saves that script's own build.
step_agents() {
  build_release
  "$target_dir/release/simulation" --count 64
  "$target_dir/release/simulation" --model --count 100
  "$target_dir/release/simulation" --planner --count 200
}

# The loopback tests whose deadlines hold for an optimised binary only, and the one that needs a browser.
step_deadlines() {
  need_release
  use_chaos_tests
  run "$loopback - default()" --test-threads 8
}

step_storage() {
  need_release
  need_backup_tools
  use_chaos_tests
  run "$storage" --test-threads 8
  scripts/checks/full-disk 1 --seconds 12
}

# The Docker tests that take minutes each, and those that depend most on the engine and its image store.
long_tests='test(/^protocols::/) | test(/^applications::disaster::/) | test(/^dockerd::/) | test(/^plugin::/) | test(/^remote::/)'
image_tests='test(/^pulls::a_project_/) | test(/^images::/) | test(/^registry::/)'

step_docker() { docker_tests "$docker - ($long_tests | $image_tests)"; }
docker_tests() {
  need_release
  need_backup_tools
  use_chaos_tests
  local filter="($1)" wordpress='test(/::wordpress_/)'
  require_matches "$wordpress $filter"
  has_compose_files 'the tests with WordPress' || filter+=" - $wordpress"
  run "$filter" --test-threads 8 "${@:2}"
}

# The tests of images, on Debian's newest engine.
step_containerd_store() {
  need_packages debian-archive-keyring
  local launcher=(scripts/newest-docker containerd)
  need_release
  use_chaos_tests
  require_matches "$image_tests"
  run "$docker & ($image_tests)" --test-threads 8
}

step_compose_behaviour() {
  need_release
  scripts/compose-differential
  # The files of the step `compose` again, planned on a cluster with Docker.
  has_compose_files 'the plans of the published Compose files' || return 0
  scripts/compose-conformance "$compose_files" --plan --at-least 64 --flocker "$FLOCKER_BIN"
}

step_private_values() {
  need_release
  need_backup_tools
  scripts/checks/private-values
}
step_etcd() {
  need_release
  scripts/checks/members etcd 1
}

# Nodes compare binaries by their digests, so one more byte makes this build an earlier one.
step_upgrade() {
  need_release
  cp "$FLOCKER_BIN" "$scratch/flocker"
  echo >>"$scratch/flocker"
  scripts/checks/upgrade "$scratch/flocker" "$FLOCKER_BIN"
}

# Each fault once; the suite `faults` does each ten times.
step_nemesis() {
  need_release
  "$target_dir/release/nemesis" run --rounds 1 --jobs 7
}
