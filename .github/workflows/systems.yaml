# What needs no root, as an ordinary user on other systems; and a lab on Ubuntu.
name: Systems

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

jobs:
  ubuntu:
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - run: make demo test
      - run: sudo JUNEAU_REQUIRE_ALL=1 make demo
  macos:
    runs-on: macos-15
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.11"
      - run: make demo
      - run: /bin/bash scripts/setup fast
      - name: The tests that do not compare juneau with a Linux kernel
        run: .venv/bin/python -m pytest tests/local tests/netstack/tcp tests/testing/test_service_network.py
