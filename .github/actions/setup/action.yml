name: Set up
description: Install Python, PgBouncer and the development environment. The Linux runner image provides Chromium.
runs:
  using: composite
  steps:
    - uses: actions/setup-python@v6
      with:
        python-version-file: .python-version
    - if: runner.os == 'Linux'
      run: sudo apt-get update && sudo apt-get install --yes --no-install-recommends pgbouncer
      shell: bash
    - if: runner.os == 'macOS'
      run: brew install pgbouncer
      shell: bash
    - run: make install
      shell: bash
