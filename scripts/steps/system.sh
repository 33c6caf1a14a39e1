# shellcheck shell=bash
# The rest of CI: the linters, and the tests that need root. They use the same unoptimised build as the group `quick`.

groups['system']='packages lint scripts privileged old_storage docker_essentials seeds clippy'

step_packages() { need_system; }

step_clippy() {
  # For the build script of libfuzzer-sys.
  command -v c++ >/dev/null || need_packages g++
  cargo clippy --locked --workspace --all-targets --all-features --target-dir "$check_dir" -- -D warnings
}

step_lint() {
  local files file
  command -v shellcheck >/dev/null || need_packages shellcheck
  mapfile -t files < <(scripts_in 'sh|bash' '*.sh' '*.bash' | grep -v '^scripts/steps/')
  shellcheck --external-sources "${files[@]}"
  # The files in scripts/steps use one another's variables, so they are checked as parts of their caller.
  shellcheck --external-sources --check-sourced scripts/test
  lint_python
  PATH="$tools/linters/bin:$PATH"
  hash actionlint biome 2>/dev/null || need_conda "$tools/linters" biome actionlint=1.7.12 biome=2.4.10
  actionlint .github/workflows/*
  mapfile -t files < <(scripts_in node '*.js' '*.mjs')
  biome lint --error-on-warnings "${files[@]}"
  command -v ruby >/dev/null || need_packages ruby
  for file in $(scripts_in ruby '*.rb'); do ruby -wc "$file" 2>&1 | diff - <(echo 'Syntax OK'); done
  command -v php >/dev/null || need_packages php-cli
  for file in $(scripts_in php '*.php'); do php -l "$file"; done
  need_cargo_tool cargo-deny 0.19.0
  cargo deny --workspace --all-features check bans licenses sources
}
lint_python() {
  local files group pattern
  if ! [ -x "$tools/python/bin/mypy" ]; then
    python3 -c 'import ensurepip' 2>/dev/null || need_packages python3-venv
    python3 -m venv "$tools/python"
    "$tools/python/bin/pip" install --quiet --disable-pip-version-check --requirement .config/python-tools.txt
  fi
  mapfile -t files < <(scripts_in 'python3?' '*.py')
  "$tools/python/bin/ruff" check --no-cache "${files[@]}"
  # A benchmark and a check may have one name. The fixtures' libraries, such as Django, have no types here.
  for pattern in '^scripts/(benchmarks|shared)/' '^(?!scripts/benchmarks/|chaos/tests/docker/fixtures/|tests/differential/)'; do
    mapfile -t group < <(printf '%s\n' "${files[@]}" | grep -P "$pattern")
    "$tools/python/bin/mypy" --strict --scripts-are-modules --cache-dir "$tools/mypy" "${group[@]}"
  done
}

# The repository's regular files that match these patterns.
files_named() {
  local file
  while read -r file; do
    if [ -f "$file" ]; then echo "$file"; fi
  done < <(git ls-files --cached --others --exclude-standard -- "$@")
}
# Those whose first line names one of these interpreters, or that match one of the patterns.
scripts_in() {
  {
    git grep --untracked -I --line-number -E "^#!.*[/ ]($1)\b" | sed -n 's/:1:#!.*//p' || [ $? = 1 ]
    files_named "${@:2}"
  } | sort -u
}

step_scripts() {
  python3 -m unittest discover --start-directory scripts/tests --top-level-directory scripts
  scripts/checks/installer
  # Only that each patch applies; the suite `mutants` checks that the tests catch them.
  scripts/mutants --check
}

step_privileged() {
  need_system
  need_backup_tools
  run "not default() - $simulations - $loopback - $storage - $docker"
  require_matches 'test(/::on_openzfs_/)'
  list 'test(/::on_openzfs_/)' --run-ignored only | sed 's,^,left to the suite openzfs: ,'
  list 'test(/^sessions::/)' --run-ignored only | sed 's,^,left to the suite sessions: ,'
}

step_old_storage() {
  need_system
  need_backup_tools
  need_tests
  scripts/compatibility state "$target_dir/debug/flocker" btrfs
  scripts/compatibility state "$target_dir/debug/flocker" zfs
  scripts/compatibility backup "$target_dir/debug/flocker"
  FLOCKER_BIN="$target_dir/debug/flocker" HOSTS_BIN="$target_dir/debug/hosts" scripts/checks/old-containers
}

step_docker_essentials() {
  need_system
  need_backup_tools
  run "$docker & test(/^essentials::/)"
}

# The step `unit` runs the first seed.
step_seeds() {
  need_tests
  "$target_dir/debug/simulation" --seed 2 --count 3
  "$target_dir/debug/simulation" --model --count 6
  "$target_dir/debug/simulation" --planner --count 10
}
