name: CI

on:
  push:
    branches: [main]
  pull_request:
  workflow_call: # publish.yml runs it for a tag
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  stage:
    name: ${{ matrix.stage }}
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    strategy:
      fail-fast: false
      matrix:
        stage: [lint, test, test-chart, test-integrations, test-standin, test-fleets, test-containers]
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # the compatibility tests run released commits
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - uses: mamba-org/setup-micromamba@v3 # for the pinned versions of Helm
        with:
          init-shell: none
      # Tests of network namespaces and full disks need root.
      - run: sudo env "PATH=$PATH" "LD_LIBRARY_PATH=$LD_LIBRARY_PATH" .ci/run ${{ matrix.stage }}

  docs:
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - run: make docs
      - uses: actions/upload-artifact@v7
        with:
          name: site
          path: artifacts/site
          if-no-files-found: error

  # The first run of a new user. The tests need Linux. No Mac has run this job yet, so it may fail.
  macos:
    runs-on: macos-15
    timeout-minutes: 20
    continue-on-error: true
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - run: make run ARGS="--name first --learners 2 --global-steps 48"
      - run: .venv/bin/diloco export runs/first --out model
      - name: Check that no process has logged a traceback
        run: if grep -r -A 30 Traceback runs/first/logs; then exit 1; fi

  wheel:
    name: wheel (${{ matrix.runner }})
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 20
    strategy:
      fail-fast: false
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - run: pipx run build
      - name: Check that the installed wheel compiles its kernels for this processor
        run: |
          pip install --constraint requirements.lock --extra-index-url https://download.pytorch.org/whl/cpu dist/*.whl
          python -P -c 'from decoupled_diloco import kernels; kernels.load()'
      - uses: actions/upload-artifact@v7
        if: matrix.runner == 'ubuntu-24.04'
        with:
          name: dist
          path: dist/
          if-no-files-found: error
