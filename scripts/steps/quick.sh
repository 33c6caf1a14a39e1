# shellcheck shell=bash
# The README's test command. It needs neither root nor Docker, and tests the unoptimised build.

groups['quick']='fmt build unit loopback demo compatibility compose'

step_fmt() {
  cargo fmt --all --check
  # It is in no crate: a build script compiles it.
  local gate
  gate="$(find src crates -path '*/standby/gate.rs')"
  [ -f "$gate" ] || fail "cannot find standby/gate.rs"
  rustfmt --edition 2024 --check "$gate"
}

step_build() { need_tests; }

step_unit() {
  need_tests
  require_matches "$(grep -v _as_root .config/nextest.toml)"
  # More tests than cores, because many wait on timers.
  run "default() - $loopback" --test-threads "$(($(nproc) + 1))"
}

step_loopback() {
  command -v curl >/dev/null || need_packages curl
  local filter="default() & $loopback" mounting=a_users_day_loses_nothing
  require_matches "test(/::$mounting$/)"
  if ! can_mount_fuse; then
    not_run "$mounting (it needs access to /dev/fuse and, without root, fusermount3)"
    filter+=" - test(/::$mounting$/)"
  fi
  run "$filter" --test-threads 8
}
can_mount_fuse() {
  [ -r /dev/fuse ] && [ -w /dev/fuse ] || return 1
  [ "$(id -u)" = 0 ] || command -v fusermount3 >/dev/null || command -v fusermount >/dev/null
}

step_demo() { scripts/demo --once; }

step_compatibility() {
  command -v python3 >/dev/null || need_packages python3
  need_tests
  scripts/compatibility interface "$target_dir/debug/flocker"
  scripts/compatibility state "$target_dir/debug/flocker" dir
}

step_compose() {
  has_compose_files 'the published Compose files' || return 0
  need_tests
  scripts/compose-conformance "$compose_files" --at-least 64 --flocker "$target_dir/debug/flocker"
}
