# Each job calls Make targets, so you can reproduce a failure in a checkout.
name: CI

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 4 * * 1"
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  check:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # The compatibility tests extract earlier releases from the history.
          persist-credentials: false
      - uses: ./.github/actions/setup
      - run: make check
      - run: make test-versions VERSIONS=lowest

  pairs:
    name: Python ${{ matrix.python }}, PostgreSQL ${{ matrix.postgresql }}
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    strategy:
      fail-fast: false
      matrix:
        include:
          - { python: "3.11", postgresql: "18" }
          - { python: "3.12", postgresql: "17" }
          - { python: "3.13", postgresql: "16" }
          - { python: "3.14", postgresql: "15" }
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0
          persist-credentials: false
      - uses: ./.github/actions/setup
        with:
          python: ${{ matrix.python }}
      # The runner's conda installs the PostgreSQL version if it is missing.
      - run: make test-pairs PAIRS=${{ matrix.python }}:${{ matrix.postgresql }}

  weekly:
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0
          persist-credentials: false
      - uses: ./.github/actions/setup
      - run: make test-all
      - name: Run all but the slow tests on the newest dependencies
        if: ${{ !cancelled() }}
        run: make lock && make test T="-m 'not slow'"
