# The test suites, except `kubernetes`, `channel`, `cross` and `soak`. This file is checked by actionlint, and has not run on GitHub.
name: test

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

env:
  CARGO_INCREMENTAL: "0"
  # The checkout belongs to another user than the container's.
  GIT_CONFIG_COUNT: "1"
  GIT_CONFIG_KEY_0: safe.directory
  GIT_CONFIG_VALUE_0: "*"

jobs:
  test:
    strategy:
      fail-fast: false
      matrix:
        suites: [--quick, check unit cli sim cluster, netns nodes dist vm]
    runs-on: ubuntu-latest
    container:
      image: rust:1.100-bookworm
      # For network namespaces, loop devices and container nodes.
      options: --privileged --volume /dev:/dev
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v7
        with:
          fetch-depth: 0
          persist-credentials: false
      - uses: actions/setup-node@v7
        with:
          node-version: 26
      # The container has rustup's minimal profile.
      - run: rustup component add clippy rustfmt
      - run: cargo xtask test ${{ matrix.suites }}

  # No other test runs the client for macOS.
  macos:
    runs-on: macos-latest
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - run: rustup update stable && cargo install --locked --debug --path .
      - working-directory: ${{ runner.temp }}
        run: |
          ssh-keygen -q -t ed25519 -N '' -f key
          corebox cluster new shop --members 192.0.2.1 --ssh-key key.pub
          echo 'services: {web: {image: nginx}}' > compose.yaml
          corebox deploy --dry-run --name shop | grep 'docker run'
