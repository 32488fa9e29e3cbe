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
          python-version: "3.11"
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
          python-version: "3.11"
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
          python-version: "3.11"
      - run: make run ARGS="--name first --learners 2 --global-steps 48"
        env:
          REQUIRE_C_KERNELS: "1"
      - run: .venv/bin/diloco export runs/first --out model
      - name: Check that no process has logged a traceback
        run: if grep -r -A 30 Traceback runs/first/logs; then exit 1; fi

  sdist:
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - run: pipx run build --sdist
      - uses: actions/upload-artifact@v7
        with:
          name: sdist
          path: dist/*.tar.gz
          if-no-files-found: error

  wheel:
    name: wheel (${{ matrix.arch }})
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 20
    strategy:
      fail-fast: false
      matrix:
        include:
          - { arch: x86_64, runner: ubuntu-24.04 }
          - { arch: aarch64, runner: ubuntu-24.04-arm }
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.11"
      - run: pip install 'cibuildwheel>=3,<4'
      - run: cibuildwheel --output-dir dist
        env:
          # The kernels use the stable ABI, so this wheel serves later Pythons too.
          CIBW_BUILD: cp311-manylinux_${{ matrix.arch }}
          CIBW_ENVIRONMENT: REQUIRE_C_KERNELS=1
      - name: Check that the installed wheel loads its C kernels
        run: |
          pip install --constraint requirements.lock --extra-index-url https://download.pytorch.org/whl/cpu dist/*.whl
          diloco version | grep --line-regexp 'kernels C'
      - uses: actions/upload-artifact@v7
        with:
          name: wheel-${{ matrix.arch }}
          path: dist/*.whl
          if-no-files-found: error
