#!/bin/sh
# Installs the flocker command from release files, with the Linux binaries that it gives to nodes. Every file is
# verified before anything is installed. No agent is started.
set -eu

usage() {
  cat <<EOF
usage: sh install.sh [--prefix DIRECTORY] [SOURCE]
  SOURCE    a directory or an https:// address with the release files [default: this script's directory]
  --prefix  where to create bin/flocker and lib/flocker [default: ~/.local, or /usr/local for root]
EOF
}

fail() {
  echo "error: $*; nothing was installed" >&2
  exit 1
}

# fetch NAME MAX_BYTES
fetch() {
  case $source in
    https://*)
      curl --fail --silent --show-error --location --globoff --proto '=https' --connect-timeout 30 --max-time 1800 \
        --max-filesize "$2" --output "$work/$1" "${source%/}/$1"
      ;;
    *://*) fail "the address must begin with https://" ;;
    *) cp -- "$source/$1" "$work/$1" ;;
  esac || fail "cannot get $1 from $source"
}

listed() { awk -v name="$1" '$2 == name { print $1 }' "$work/SHA256SUMS"; }

checksum() { if command -v sha256sum >/dev/null; then sha256sum; else shasum -a 256; fi | cut -d ' ' -f 1; }

fetch_verified() {
  [ ! -e "$work/$1" ] || return 0
  fetch "$1" 1073741824
  [ "$(checksum <"$work/$1")" = "$(listed "$1")" ] || fail "$1 does not match its checksum in SHA256SUMS"
}

# place MODE NAME PATH: a running program keeps its old file.
place() {
  install -m "$1" "$work/$2" "$3.new"
  mv -f "$3.new" "$3"
}

main() {
  source='' prefix=/usr/local
  [ "$(id -u)" = 0 ] || prefix=$HOME/.local
  while [ $# -gt 0 ]; do
    case $1 in
      -h | --help) usage && exit ;;
      --prefix) [ -n "${2:-}" ] || fail "--prefix needs a directory"; prefix=$2; shift ;;
      -*) fail "unknown option $1" ;;
      *) [ -z "$source" ] || fail "more than one source is given"; source=$1 ;;
    esac
    shift
  done
  [ -n "$source" ] || [ -f "$0" ] || fail "specify the directory or address of the release files"
  source=${source:-$(dirname "$0")}
  case $prefix in /*) ;; *) prefix=$PWD/$prefix ;; esac
  if [ "$prefix" = /usr/local ] && [ -e /usr/bin/flocker ]; then
    fail "/usr/bin/flocker of a node or a package would be hidden: use 'flocker upgrade', or another --prefix"
  fi
  client=flocker-$(uname -sm | sed 's/^Linux /linux-/; s/^Darwin /macos-/; s/arm64$/aarch64/')
  nodes='flocker-linux-x86_64 flocker-linux-aarch64 restic-linux-x86_64 restic-linux-aarch64'

  work=$(mktemp -d)
  trap 'rm -rf "$work"; rm -f "$prefix/bin/flocker.new"' EXIT
  trap 'exit 1' HUP INT TERM
  fetch SHA256SUMS 65536
  [ -n "$(listed "$client")" ] || fail "SHA256SUMS lists no binary for $(uname -sm)"
  for name in "$client" $nodes; do
    [ -z "$(listed "$name")" ] || fetch_verified "$name"
  done

  umask 022
  # It is tried in its own directory, because the temporary one may forbid execution.
  if ! { mkdir -p "$prefix/bin" "$prefix/lib/flocker" && install "$work/$client" "$prefix/bin/flocker.new"; }; then
    fail "cannot write to $prefix"
  fi
  version=$("$prefix/bin/flocker.new" --version) || fail "$client does not run on this machine"
  for name in $nodes; do
    if [ -e "$work/$name" ]; then place 755 "$name" "$prefix/lib/flocker/$name"; else rm -f "$prefix/lib/flocker/$name"; fi
  done
  place 644 SHA256SUMS "$prefix/lib/flocker/SHA256SUMS"
  mv -f "$prefix/bin/flocker.new" "$prefix/bin/flocker"
  echo "installed $version as $prefix/bin/flocker"
  [ "$(command -v flocker)" = "$prefix/bin/flocker" ] || echo "Next: put $prefix/bin at the front of your PATH"
}

main "$@"
