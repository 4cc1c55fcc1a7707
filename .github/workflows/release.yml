# Builds the packages on each processor, so that both have the compiled modules. A tag also drafts a release.
name: Release

on:
  push:
    tags: ["v*"]
  workflow_dispatch:

permissions:
  contents: read

jobs:
  build:
    strategy:
      matrix:
        include:
          - {arch: amd64, runner: ubuntu-24.04}
          - {arch: arm64, runner: ubuntu-24.04-arm}
    runs-on: ${{ matrix.runner }}
    container: debian:12
    timeout-minutes: 60
    steps:
      - run: apt-get update && apt-get install -y --no-install-recommends ca-certificates git make
      - uses: actions/checkout@v4
      - name: Check that the tag names this version
        if: github.ref_type == 'tag'
        run: grep -Fx "version = \"${GITHUB_REF_NAME#v}\"" pyproject.toml
      - run: make package
      - name: Keep one copy of the files that both processors build
        if: matrix.arch != 'amd64'
        run: rm dist/*.tar.gz dist/*-any.whl
      - uses: actions/upload-artifact@v4
        with:
          name: ${{ matrix.arch }}
          path: dist/swarmnet*

  install:
    needs: build
    strategy:
      fail-fast: false
      matrix:
        arch: [amd64, arm64]
        image: ["ubuntu:22.04", "ubuntu:24.04", "rockylinux:9", "almalinux:10", "amazonlinux:2023"]
    runs-on: ${{ matrix.arch == 'arm64' && 'ubuntu-24.04-arm' || 'ubuntu-24.04' }}
    timeout-minutes: 20
    steps:
      - uses: actions/download-artifact@v4
        with:
          name: ${{ matrix.arch }}
      - name: Install, start and remove the package
        run: |
          docker run --rm --volume "$PWD:/dist:ro" ${{ matrix.image }} sh -exc '
            if command -v dnf; then manager=dnf format=rpm; else manager=apt-get format=deb; apt-get update; fi
            $manager install -y /dist/*.$format
            for each in swarmnet swarmnet-manager swarmnet-worker; do $each --help; done
            if [ $format = deb ]; then tini-static --version; fi # the other images lack EPEL
            $manager remove -y swarmnet
            test ! -e /opt/swarmnet'

  publish:
    needs: install
    runs-on: ubuntu-24.04
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v4
        with:
          merge-multiple: true
      - run: sha256sum swarmnet* | tee SHA256SUMS
      - if: github.ref_type == 'tag'
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
        run: gh release create "$GITHUB_REF_NAME" --draft --verify-tag --notes 'See CHANGELOG.md.' swarmnet* SHA256SUMS
