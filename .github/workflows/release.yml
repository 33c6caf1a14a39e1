# Builds the release files, installs them on each platform, and attaches them to a draft release for a tag.
name: Release

on:
  push:
    tags: ["v*"]
  workflow_dispatch:

permissions:
  contents: read

jobs:
  build:
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - name: Check that the tag is the version
        if: github.ref_type == 'tag'
        run: grep --fixed-strings --line-regexp "version = \"${GITHUB_REF_NAME#v}\"" Cargo.toml
      - name: Install the tools
        run: |
          sudo apt-get update
          sudo apt-get install --yes --no-install-recommends debian-archive-keyring libc6-arm64-cross python3-venv qemu-user
          rustup default 1.100
          rustup component add rustfmt
          rustup target add aarch64-unknown-linux-gnu aarch64-apple-darwin x86_64-apple-darwin
      - run: scripts/test
      - run: scripts/release --out dist
        env:
          FLOCKER_DEBIAN_MIRROR: ${{ vars.FLOCKER_DEBIAN_MIRROR }}
      - uses: actions/upload-artifact@v7
        with:
          name: dist
          path: dist
          if-no-files-found: error

  install:
    needs: build
    strategy:
      matrix:
        os: [ubuntu-24.04, ubuntu-24.04-arm, macos-15, macos-15-intel]
    runs-on: ${{ matrix.os }}
    timeout-minutes: 15
    steps:
      - uses: actions/download-artifact@v8
        with:
          name: dist
          path: dist
      - run: sh dist/install.sh --prefix installed
      - run: installed/bin/flocker context ls
      - run: installed/bin/flocker demo --once
        if: runner.os == 'Linux'
      - name: Run it with the oldest supported glibc
        if: runner.os == 'Linux'
        run: docker run --rm --volume "$PWD/installed:/installed:ro" almalinux:8 /installed/bin/flocker --version
      - name: Install the package, start a container and back its volume up
        if: runner.os == 'Linux'
        run: |
          sudo apt-get install --yes --no-install-recommends ./dist/flocker_*_"$(dpkg --print-architecture)".deb
          sudo systemctl start flocker
          cat >compose.yaml <<'EOF'
          services:
            web: {image: busybox, init: true, command: httpd -f -h /etc, ports: ['8081:80'], volumes: ['data:/data']}
          volumes: {data: {}}
          EOF
          sudo flocker deploy --wait
          curl --fail --max-time 60 http://127.0.0.1:8081/hostname
          sudo mkdir /srv/backups
          sudo flocker backup enable /srv/backups >/dev/null
          sudo flocker backup create

  draft:
    needs: install
    if: github.ref_type == 'tag'
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v8
        with:
          name: dist
          path: dist
      - run: gh release create "$GITHUB_REF_NAME" dist/* --draft --verify-tag --notes "See CHANGELOG.md."
        env:
          GH_REPO: ${{ github.repository }}
          GH_TOKEN: ${{ github.token }}
