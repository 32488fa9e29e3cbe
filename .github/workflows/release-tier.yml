name: Release tier

on:
  schedule:
    - cron: "23 2 * * 0"
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}

jobs:
  part:
    name: ${{ matrix.part }}
    runs-on: ubuntu-24.04
    timeout-minutes: 300
    strategy:
      fail-fast: false
      matrix:
        part:
          - test-release-suite
          - test-release-integrations
          - test-services
          - test-trainers
          - test-jax
          - test-chart
          - test-lowest
          - test-newest
          - test-lowest-torch
          - test-newest-python
          - storm
          - load
          - fuzz
          - docs
          - test-slurm
          - test-containers
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # the compatibility tests run released commits
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - uses: mamba-org/setup-micromamba@v3
        with:
          init-shell: none
      - run: sudo env "PATH=$PATH" "LD_LIBRARY_PATH=$LD_LIBRARY_PATH" .ci/run --release ${{ matrix.part }}

  # The clusters need Debian 12 with cgroup v1, which no hosted runner has. The repository's variable
  # K8S_RUNNER gives the label of such a runner, which must run its jobs as root.
  test-k8s:
    if: vars.K8S_RUNNER != ''
    runs-on: ${{ vars.K8S_RUNNER }}
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v3
        with:
          init-shell: none
      - run: .ci/run --release test-k8s
