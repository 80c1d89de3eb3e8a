# Makes a fork a channel of updates: docs/operate/feed.md. This file is checked by actionlint, and has not run on GitHub.
name: release

on:
  schedule:
    - cron: "17 3 * * *"
  workflow_dispatch:
    inputs:
      version:
        description: Build this version, even without a change
      withdraw:
        description: Build nothing, and offer this version no longer

permissions:
  contents: read

# A withdrawal must not wait for a build.
concurrency:
  group: release
  cancel-in-progress: ${{ inputs.withdraw != '' }}

env:
  CARGO_INCREMENTAL: "0"
  # The checkout belongs to another user than the container's.
  GIT_CONFIG_COUNT: "1"
  GIT_CONFIG_KEY_0: safe.directory
  GIT_CONFIG_VALUE_0: "*"

jobs:
  release:
    runs-on: ubuntu-latest
    container:
      image: rust:1.100-bookworm
      # For the image, and for the machine that tries the update.
      options: --privileged --volume /dev:/dev
    timeout-minutes: 240
    permissions:
      contents: write
    env:
      PLACE: github:${{ github.repository }}
      FEED: ${{ github.server_url }}/${{ github.repository }}/releases/download/stable/stable.json
      VERSION: ${{ inputs.version }}
      WITHDRAW: ${{ inputs.withdraw }}
      BOARDS: ${{ vars.COREBOX_BOARDS }}
      MACOS: ${{ vars.COREBOX_MACOS }}
      GH_TOKEN: ${{ github.token }}
      COREBOX_SPARE_KEY: ${{ vars.COREBOX_SPARE_KEY }}
      COREBOX_FORMER_KEY: ${{ vars.COREBOX_FORMER_KEY }}
    steps:
      - uses: actions/checkout@v7
        with:
          fetch-depth: 0
          persist-credentials: false
      - run: cargo xtask release --only key --to "$PLACE"
        env:
          COREBOX_RELEASE_KEY: ${{ secrets.COREBOX_RELEASE_KEY }}
      - run: cargo xtask release --only build --to "$PLACE" --version "$VERSION" --withdraw "$WITHDRAW" --boards "$BOARDS" ${MACOS:+--macos}
      - run: cargo xtask release --only publish --to "$PLACE" --feed "$FEED" --withdraw "$WITHDRAW" --boards "$BOARDS"
        env:
          COREBOX_RELEASE_KEY: ${{ secrets.COREBOX_RELEASE_KEY }}

  # GitHub turns a schedule off after 60 days without a commit. Enabling the workflow starts that time anew.
  stay-enabled:
    runs-on: ubuntu-latest
    timeout-minutes: 5
    permissions:
      actions: write
    steps:
      - run: gh api --method PUT "repos/$GITHUB_REPOSITORY/actions/workflows/release.yml/enable"
        env:
          GH_TOKEN: ${{ github.token }}

  # An advisory for a crate must not hold Debian's fixes back.
  audit:
    runs-on: ubuntu-latest
    container:
      image: rust:1.100-bookworm
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - run: cargo xtask audit
