# Runs make targets in a fresh Debian root, because the tests need Debian's packages.
name: Debian

on:
  workflow_call:
    inputs:
      targets: {type: string, required: true}
      release: {type: string, default: bookworm}
      run-as: {type: string, default: root}
      from: {type: string, default: ""}
      seed: {type: string, default: ""}
      minutes: {type: string, default: ""}
      kernel: {type: string, default: auto}
      without: {type: string, default: ""}
      micromamba: {type: boolean, default: false}

permissions:
  contents: read

jobs:
  make:
    runs-on: ubuntu-24.04
    timeout-minutes: 300
    env:
      TARGETS: ${{ inputs.targets }}
      RELEASE: ${{ inputs.release }}
      RUN_AS: ${{ inputs.run-as }}
      FROM: ${{ inputs.from }}
      SEED: ${{ inputs.seed }}
      MINUTES: ${{ inputs.minutes }}
      KERNEL: ${{ inputs.kernel }}
      WITHOUT: ${{ inputs.without }}
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0 # upgrades install earlier releases
      - if: inputs.micromamba
        uses: mamba-org/setup-micromamba@v2
      - run: sudo packaging/install-missing debian-archive-keyring
      - if: inputs.seed
        run: echo "::notice::Repeat this run with make $TARGETS SEED=$SEED"
      - run: sudo --preserve-env=TARGETS,RELEASE,RUN_AS,FROM,SEED,MINUTES env "PATH=$PATH" make fresh "KERNEL=$KERNEL" "WITHOUT=$WITHOUT"
      - if: failure() || cancelled()
        run: sudo .ci/collect-logs out/fresh/*/srv/swarmnet/out out/fresh/*/tmp out/fresh/*.log
      - if: failure() || cancelled()
        uses: actions/upload-artifact@v4
        with:
          name: logs-${{ job.check_run_id }}
          path: logs.tar.gz
