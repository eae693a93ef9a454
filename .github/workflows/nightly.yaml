# The long suites, and those that need sources from elsewhere. The summary of .ci/run reads this list.
name: Nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  target:
    name: ${{ matrix.target }}
    strategy:
      fail-fast: false
      matrix:
        target:
          - test-slow
          - test-packetdrill
          - test-peers
          - test-python-3.11
          - test-python-3.12
          - test-python-3.13
          - test-python-3.14
          - test-python-3.15
          - test-lowest
          - test-compiled
          - test-agents
          - test-gvisor
          - test-kernels
          - test-arm64
          - test-vm
          - e2e
          - e2e-api
          - e2e-policy
          - e2e-cluster-policy
          - e2e-operator
          - e2e-cilium
          - e2e-vm
          - e2e-kind-all
          - foreign
          - fuzz
          - soak
          - histories
    uses: ./.github/workflows/make.yaml
    with:
      target: ${{ matrix.target }}
  # As the runner's ordinary user, with its Docker, kind, kubectl and Helm, and with the published images.
  on-runner:
    name: ${{ matrix.target }}
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    strategy:
      matrix:
        target:
          - test-docker
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - run: make ${{ matrix.target }}
