# The README's commands on other distributions, with nothing installed for them but git and make.
name: Systems

on:
  pull_request:
    paths: [Makefile, setup.mk, "tests/install/**", "packaging/**", "cli/swarmnet/cli/lab/**", "host/swarmnet/host/system/**", .github/workflows/systems.yml]
  schedule:
    - cron: "47 3 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  # Whole machines, with Ubuntu's kernel and AppArmor.
  machine:
    strategy:
      fail-fast: false
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v4
      - run: sudo cp -r . /srv/swarmnet
      - run: sudo make -C /srv/swarmnet demo test package
      - if: failure() || cancelled()
        run: sudo .ci/collect-logs /srv/swarmnet/out /tmp/tests-*
      - if: failure() || cancelled()
        uses: actions/upload-artifact@v4
        with:
          name: logs-${{ job.check_run_id }}
          path: logs.tar.gz

  # With privileges, labs use the runner's kernel. Without them, they boot the distribution's in qemu.
  container:
    strategy:
      fail-fast: false
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
        image: ["debian:13", "ubuntu:22.04", "ubuntu:26.04", "rockylinux/rockylinux:9", "almalinux:10", "amazonlinux:2023"]
        privileged: [true]
        include:
          - {runner: ubuntu-24.04, image: "ubuntu:24.04", privileged: false}
          - {runner: ubuntu-24.04, image: "almalinux:9", privileged: false}
          - {runner: ubuntu-24.04-arm, image: "debian:13", privileged: false}
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 180
    steps:
      - uses: actions/checkout@v4
      # /tmp is a volume because tasks' overlays cannot have their upper layers on Docker's own overlay.
      - run: |
          sudo mkdir -m 1777 /srv/tmp
          docker run --name system --init --privileged=${{ matrix.privileged }} -v "$PWD:/checkout:ro" -v /srv/tmp:/tmp ${{ matrix.image }} sh -ec '
            cp -r /checkout /srv/swarmnet
            cd /srv/swarmnet
            packaging/install-missing git make
            make demo test package'
      - if: failure() || cancelled()
        run: |
          docker cp system:/srv/swarmnet/out out || true
          sudo .ci/collect-logs out /srv/tmp
      - if: failure() || cancelled()
        uses: actions/upload-artifact@v4
        with:
          name: logs-${{ job.check_run_id }}
          path: logs.tar.gz
