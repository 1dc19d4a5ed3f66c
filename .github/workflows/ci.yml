# The stages of .ci/run as parallel jobs, and `make test` on other systems.
name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ci-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  debian:
    name: ${{ matrix.targets }}
    runs-on: ubuntu-24.04
    timeout-minutes: 40
    # Tests use Debian's packages. They create namespaces, and need an init that reaps orphans.
    container:
      image: debian:12
      options: --init --privileged
    strategy:
      fail-fast: false
      matrix:
        targets:
          - lint pins workflows fuzz
          - test
          - test-slow
          - test-long
          - test-wire test-encrypted
          - test-browsers
          - test-languages
          - test-deploy
          - test-newest-quick
    env:
      LC_ALL: C.UTF-8
    steps:
      - name: Install what the checkout and make need
        run: |
          apt-get update -qq
          apt-get install -y -qq --no-install-recommends bzip2 ca-certificates curl git make procps
          git config --system --add safe.directory '*'
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-node@v5
        with:
          node-version: 26
      - uses: actions/setup-go@v6
        with:
          go-version: stable
          cache: false
      - uses: mamba-org/setup-micromamba@v3
        with:
          init-shell: none
      - run: sh scripts/install_python.sh
      - run: bash scripts/stages.sh ${{ matrix.targets }}

  macos:
    name: test on ${{ matrix.runner }}
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 30
    strategy:
      fail-fast: false
      matrix:
        runner: [macos-15, macos-15-intel]
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - run: sudo sh scripts/loopback.sh
      - run: make --keep-going test
