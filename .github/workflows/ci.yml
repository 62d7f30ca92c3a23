# Every Linux job runs a make target, so each one can be reproduced in a checkout.
name: CI

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 1 * * *" # only the nightly job
    - cron: "17 3 * * 0" # all other jobs
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  make:
    if: github.event.schedule != '17 1 * * *'
    name: make ${{ matrix.target }}
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    strategy:
      fail-fast: false
      matrix:
        target: [check, test-unit, docs]
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # the tests of stored data take earlier releases from the history
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.15"
      - uses: actions/setup-node@v6
        with:
          node-version: "26"
      - run: make ${{ matrix.target }}

  # The tests that `make portable` runs under Wine. These runners have no Linux server, so the servers use memory bricks.
  portable:
    if: github.event.schedule != '17 1 * * *'
    name: portable layers (${{ matrix.os }})
    runs-on: ${{ matrix.os }}
    timeout-minutes: 45
    strategy:
      fail-fast: false
      matrix:
        os: [macos-15, windows-2025]
    env:
      HYPOTHESIS_PROFILE: ci
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.15"
      - run: python -m pip install -c pins.txt ".[bucket,cipher,cli,fast,fsspec,test,programs]"
      - run: python -m pytest -q -rfE -n auto --dist loadfile -m "not soak" tests/unit tests/portable

  # In a Debian 12 container, as root: the tests set trusted.* xattrs, start GlusterFS and mount file systems.
  as-root:
    if: github.event.schedule != '17 1 * * *'
    name: make ${{ matrix.target }} as root
    runs-on: ubuntu-24.04
    container:
      image: python:3.15-bookworm
      options: --privileged --init
    timeout-minutes: 90
    strategy:
      fail-fast: false
      matrix:
        target: [test-unit, test-rest, test-layers, interop]
    steps:
      - name: Install GlusterFS and the programs that the tests run
        env:
          DEBIAN_FRONTEND: noninteractive
        run: |
          apt-get -qq update
          apt-get -qq -y install git make python3 libpython3.11-testsuite fuse3 attr \
            glusterfs-server glusterfs-client rsync btrfs-progs xfsprogs chromium rclone \
            iproute2 nfs-ganesha nfs-ganesha-vfs libnfs-utils samba smbclient
          git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0
          persist-credentials: false
      - run: make ${{ matrix.target }}

  nightly:
    name: make nightly
    if: github.event.schedule == '17 1 * * *' || github.event_name == 'workflow_dispatch'
    runs-on: ubuntu-24.04
    container:
      image: python:3.15-bookworm
      options: --privileged --init
    timeout-minutes: 75
    steps:
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0
          persist-credentials: false
      - uses: actions/setup-node@v6
        with:
          node-version: "26"
      - run: .ci/run nightly # installs the programs that the tests run

  weekly:
    name: make ${{ matrix.target }}
    if: github.event.schedule == '17 3 * * 0' || github.event_name == 'workflow_dispatch'
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    strategy:
      fail-fast: false
      matrix:
        target: [newest] # `make soak` takes longer than a job may
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.15"
      - uses: actions/setup-node@v6
        with:
          node-version: "26"
      - run: make ${{ matrix.target }}
