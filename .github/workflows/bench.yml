# The benchmarks' smoke runs, when a benchmark changes. Otherwise they run every night, in test-nightly.
name: Benchmarks

on:
  push:
    branches: [main]
    paths: ["bench/**", "tests/bench/**"]
  pull_request:
    paths: ["bench/**", "tests/bench/**"]

permissions:
  contents: read

jobs:
  smoke:
    uses: ./.github/workflows/debian.yml
    with:
      targets: test-bench
