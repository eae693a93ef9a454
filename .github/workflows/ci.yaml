# The targets of .ci/run, each in a job of its own.
name: CI

on:
  push:
    branches: [main]
  pull_request:
  workflow_call:

permissions:
  contents: read

concurrency:
  group: ci-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  target:
    name: ${{ matrix.target }}
    strategy:
      fail-fast: false
      matrix:
        target:
          - check
          - check-kernels
          - check-workflows
          - demo
          - docs
          - test
          - test-slow-sample
          - test-wheel
          - test-newest-sample
          - test-compiled-sample
          - e2e-sample
          - e2e-api-sample
    uses: ./.github/workflows/make.yaml
    with:
      target: ${{ matrix.target }}
