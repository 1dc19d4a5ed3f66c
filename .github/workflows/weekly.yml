# Finds what has changed outside: a vulnerability of a pinned version, or a new version that fails.
name: Weekly

on:
  schedule:
    - cron: "17 4 * * 1"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  dependencies:
    name: ${{ matrix.name }}
    runs-on: ubuntu-24.04
    timeout-minutes: 40
    container:
      image: debian:12
      options: --init
    strategy:
      fail-fast: false
      matrix:
        include:
          - name: audit the pins
            run: make audit
          - name: test the newest versions
            run: make constraints UPGRADE=1 && git --no-pager diff constraints.txt && make test
    env:
      LC_ALL: C.UTF-8
    steps:
      - name: Install what the checkout and make need
        run: |
          apt-get update -qq
          apt-get install -y -qq --no-install-recommends bzip2 ca-certificates chromium git libatomic1 make procps
          git config --system --add safe.directory '*'
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v3
        with:
          init-shell: none
      - run: sh scripts/install_python.sh
      - run: ${{ matrix.run }}
