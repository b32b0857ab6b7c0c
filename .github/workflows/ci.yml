# Each job calls Make targets, so you can reproduce a failure in a checkout. For the Windows job, use make test-windows.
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
      - run: make types-all test-versions VERSIONS=lowest

  servers:
    name: PostgreSQL ${{ matrix.postgresql }}
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    strategy:
      fail-fast: false
      matrix:
        postgresql: [15, 16, 17] # The job `check` uses 18, and conda-forge has no PostgreSQL 19 yet.
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0
          persist-credentials: false
      - uses: ./.github/actions/setup
      # The runner's conda installs the PostgreSQL version if it is missing.
      - run: make test-matrix MATRIX='--install --require ${{ matrix.postgresql }}' QUICK=1

  citus:
    name: Citus, ${{ matrix.mode }} mode
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    strategy:
      fail-fast: false
      matrix:
        mode: [coordinator, direct]
    env:
      CITUS_BIN: /usr/lib/postgresql/15/bin
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0
          persist-credentials: false
      - uses: ./.github/actions/setup
      - name: Install PostgreSQL and Citus from their official repositories
        shell: bash
        run: |
          sudo /usr/share/postgresql-common/pgdg/apt.postgresql.org.sh -y
          curl --fail --silent --show-error --location https://install.citusdata.com/community/deb.sh | sudo bash
          sudo apt-get install --yes --no-install-recommends postgresql-15-citus-13.2 libfaketime
      - run: make test-citus MODE=${{ matrix.mode }}

  macos:
    runs-on: macos-15
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0
          persist-credentials: false
      - uses: ./.github/actions/setup
      - run: make demo
      - run: make test
      - name: Run the heavy tests of the bundled server
        run: make test T=tests/postgres/embedded

  windows:
    runs-on: windows-2025
    timeout-minutes: 45
    env:
      # The runner image has a stopped PostgreSQL service with this account, and names its directories in variables.
      MESH_STORAGE_TEST_URL: postgresql://postgres:root@127.0.0.1:5432/postgres
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - name: Start PostgreSQL
        run: |
          Add-Content "$env:PGDATA\postgresql.conf" "listen_addresses = '127.0.0.1'", "max_connections = 300"
          Get-Service postgresql* | Set-Service -StartupType Manual -Status Running
          & "$env:PGBIN\pg_isready" --host 127.0.0.1 --timeout 60
          Add-Content $env:GITHUB_PATH $env:PGBIN
      - run: pip install -e ".[binary,async,testing,otel,xlsx,graphml,completion]" -r tools/windows-requirements.txt
      - name: Run the client's tests
        # The image also sets these variables, which would supply credentials that the tests leave out on purpose.
        run: |
          Remove-Item Env:PGUSER, Env:PGPASSWORD -ErrorAction Ignore
          python -m tools.test_windows

  weekly:
    name: Weekly, ${{ matrix.command }}
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    runs-on: ubuntu-24.04
    timeout-minutes: 120 # The longest command, test-heavy, takes up to an hour on two cores.
    env:
      STATEFUL_SEED: ${{ github.run_id }} # The state machines try new examples in each run, and pytest prints the seed.
    strategy:
      fail-fast: false
      matrix:
        command:
          - make test-heavy
          - make test-oldest-server
          - make test-versions
          - make lock && make test-ci
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0
          persist-credentials: false
      - uses: ./.github/actions/setup
      - run: ${{ matrix.command }}
