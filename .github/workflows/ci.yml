# The same make targets as .ci/run, as parallel jobs, and the long suites every night.
name: CI

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  quick:
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v4
      - run: make check test-quick
      - if: failure() || cancelled()
        run: .ci/collect-logs out /tmp/tests-*
      - if: failure() || cancelled()
        uses: actions/upload-artifact@v4
        with:
          name: logs-${{ job.check_run_id }}
          path: logs.tar.gz

  tests:
    strategy:
      fail-fast: false
      matrix:
        include:
          - {targets: demo try-guides test, run-as: container, release: bookworm}
          - {targets: demo test, run-as: root, release: trixie}
          - {targets: package test-package, run-as: root, release: bookworm}
          - {targets: test-extended, run-as: root, release: bookworm}
    uses: ./.github/workflows/debian.yml
    with:
      targets: ${{ matrix.targets }}
      run-as: ${{ matrix.run-as }}
      release: ${{ matrix.release }}

  nightly:
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    strategy:
      fail-fast: false
      matrix:
        include:
          - targets: test-nightly
          - {targets: explore, minutes: "60"} # without SEED, it draws new seeds
          - {targets: test-engine explore-docker, minutes: "30"}
          - targets: test-vm
          - targets: test-applications test-compose
          - targets: test-runtimes test-docker-tools
          - targets: package try-package try-fresh try-lowest try-pythons
          - targets: sim sim-leases sim-rotation sim-raft mutate
          - {targets: attack kills drills, new-seed: true}
          - {targets: fuzz, new-seed: true}
          - {targets: chaos-raft soak, new-seed: true}
          - {targets: hitless, new-seed: true}
          - {targets: demo test, run-as: container, without: user-mode-linux}
          - {targets: attack upgrade, from: 0.8.0, kernel: qemu}
          - {targets: upgrade test-released-state, from: 0.8.0}
    uses: ./.github/workflows/debian.yml
    with:
      targets: ${{ matrix.targets }}
      from: ${{ matrix.from || '' }}
      seed: ${{ matrix.new-seed && github.run_number || '' }} # a re-run keeps it
      minutes: ${{ matrix.minutes || '' }}
      run-as: ${{ matrix.run-as || 'root' }}
      kernel: ${{ matrix.kernel || 'auto' }}
      without: ${{ matrix.without || '' }}
      micromamba: true
