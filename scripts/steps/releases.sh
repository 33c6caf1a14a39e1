# shellcheck shell=bash
# What only a release needs: the reproductions of earlier faults, the release files, upgrades and the soak test. As root.

mapfile -t releases < <(basename --multiple tests/compatibility/*/ | sort --version-sort)
native_binary="flocker-linux-$(uname -m)"
# The release files of this commit. FLOCKER_NEW_RELEASE names those that are already built.
new_release="${FLOCKER_NEW_RELEASE:-$scratch/release}"

groups['reproductions']='cases'
groups['candidate']="release_files upgrade_from_${releases[-1]} soak"

# The reproductions lie beside the checkout, with their runner.
step_cases() {
  local cases="${FLOCKER_CASES:-../shared/cases}"
  if ! [ -x "$cases/run" ]; then
    not_run "the cases (there is no program $cases/run: set FLOCKER_CASES)"
    return
  fi
  need_release
  need_backup_tools
  need_compose
  need_packages acl attr debian-archive-keyring e2fsprogs lego nftables
  [ -d "$tools/lego" ] || scripts/unpack-packages sid "$tools/lego" lego
  # The first takes any container with Compose's name for Compose's; tests/hosts/takeover.sh replaces it.
  # The second cannot fill a pool that grows; the tests in replicator::tests::thinning replace it.
  local outdated='/(takeover-on-failure-returns|snapshots-fill-the-pool)\.sh$'
  find "$cases" -name '*.sh' | grep -E "$outdated" | sed 's/^/outdated, and replaced by a test: /'
  # One case needs a current lego, and another Debian's old one.
  local current_lego=rate-limit-blocks-all-certificates.sh status=0
  PATH="$tools/lego/usr/bin:$PATH" "$cases/run" "$cases/routes/$current_lego" || status=1
  # They mostly wait, so three run at once. The runner's last line is its count, here always of one case.
  find "$cases" -name '*.sh' ! -name "$current_lego" | grep -vE "$outdated" | sort |
    COMPOSE="$COMPOSE_BIN" xargs --delimiter '\n' --max-args 1 --max-procs 3 "$cases/run" | grep --line-buffered -vE '^[01] of 1 hold'
  return "$status"
}

step_release_files() { need_release_files; }
need_release_files() {
  need_system
  need_packages debian-archive-keyring python3-venv
  [ -d "$new_release" ] || scripts/release --out "$new_release" "${native_binary#flocker-}"
}

# Exports the binary of the release files, and the launcher of test hosts.
need_candidate() {
  need_release_files
  # The checks find the binary on the PATH by its plain name.
  install -D "$new_release/$native_binary" "$scratch/bin/flocker"
  # The launcher's speed does not matter. As in scripts/demo, selecting a test shares the build of the tests.
  cargo build --locked --workspace --bin hosts --test style
  export FLOCKER_BIN="$scratch/bin/flocker" HOSTS_BIN="$target_dir/debug/hosts"
}

# Sets $old to a directory with this release's files, which are built from its commit if it is missing.
need_old_release() {
  old="$(realpath -m "${FLOCKER_RELEASES:-$target_dir/releases}/$1")"
  [ -d "$old" ] || build_old_release "$1"
  [ "$("$old/$native_binary" --version)" = "flocker $1" ] || fail "$old/$native_binary is not release $1"
}
build_old_release() (
  git clone --quiet --shared --no-checkout . "$scratch/$1"
  git -C "$scratch/$1" checkout --quiet "$(cat "tests/compatibility/$1/commit")"
  cd "$scratch/$1"
  rm -rf "$old.partial"
  if [ -x scripts/release ]; then
    # In this commit's directory, it finds its tools and most of its dependencies built.
    CARGO_TARGET_DIR="$target_dir" scripts/release --out "$old.partial" "${native_binary#flocker-}"
  else
    cargo build --locked --release --package flocker --target-dir target
    install -D target/release/flocker "$old.partial/$native_binary"
  fi
  mv "$old.partial" "$old"
)

upgrade_from() {
  need_candidate
  need_old_release "$1"
  scripts/compatibility upgrade "$old/$native_binary" "$FLOCKER_BIN"
  # It has neither drains nor `node add`, and is upgraded by hand.
  [ "$1" != 0.1.0 ] || return 0
  scripts/checks/network-upgrade "$old/$native_binary" "$FLOCKER_BIN"
  scripts/checks/upgrade "$old/$native_binary" "$FLOCKER_BIN" broken interrupted
  # Only a run without interruptions compares the containers that it names with Docker's events.
  [[ $1 == 0.[23].0 ]] || scripts/checks/upgrade "$old/$native_binary" "$FLOCKER_BIN"
  # The check expects the changes since 0.5.0.
  [ "$1" != 0.5.0 ] || scripts/checks/upgrade-effects "$old/$native_binary" "$FLOCKER_BIN"
  # The check uses commands that came with 0.3.0.
  [ "$1" = 0.2.0 ] || scripts/checks/mixed-releases "$old/$native_binary" "$FLOCKER_BIN"
}
for release in "${releases[@]}"; do eval "step_upgrade_from_$release() { upgrade_from $release; }"; done

step_soak() {
  need_candidate
  need_backup_tools
  need_old_release "${releases[-1]}"
  scripts/checks/soak --from "$old/$native_binary" --seconds 1800
}
