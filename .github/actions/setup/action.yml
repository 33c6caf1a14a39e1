name: Set up
description: Frees disk space, and installs Rust and micromamba for the tests.

runs:
  using: composite
  steps:
    - name: Make room for the builds
      shell: bash
      run: sudo rm -rf /usr/local/lib/android /usr/share/dotnet
    - name: Remove the runner's Docker and MySQL, which conflict with the packages of the tests
      shell: bash
      run: sudo apt-get purge --yes 'docker-*' containerd.io 'mysql-server*' 'mysql-client*'
    - name: Install Rust
      shell: bash
      run: |
        rustup toolchain install 1.95 --profile minimal --component clippy,rustfmt --target aarch64-apple-darwin
        rustup default 1.95
    - uses: mamba-org/setup-micromamba@v2
      with:
        init-shell: none
