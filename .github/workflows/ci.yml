# Runs the same commands as a contributor.
name: ci

on:
  push:
    branches: ["**"]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ci-${{ github.ref }}
  cancel-in-progress: true

jobs:
  quick:
    name: Quick and medium tests with Python ${{ matrix.python }}
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    strategy:
      fail-fast: false
      matrix:
        python: ["3.11", "3.12", "3.13", "3.14", "3.x"] # 3.x is the newest
    steps:
      - &checkout
        uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: ${{ matrix.python }}
      - run: make test ARGS="-m 'quick or medium'"

  macos:
    name: The README's first example on macOS
    runs-on: macos-15
    timeout-minutes: 10
    steps:
      - *checkout
      - uses: actions/setup-python@v6
        with:
          python-version: "3.13"
      - run: KVORUM_COMPILE=0 python -m pip install --constraint requirements.lock '.[server]' pytest
      - run: python -m pytest --noconftest -o addopts= tests/e2e/docs/test_readme.py

  all:
    name: Checks and slow tests
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    # The tests need Debian's packages, and root to create namespaces.
    container:
      image: python:3.11-trixie
      options: --privileged --init
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
          fetch-depth: 0 # to find what the push has changed
      - uses: actions/setup-go@v6
        with:
          go-version-file: tests/interop/etcd37/go.mod
          cache-dependency-path: tests/interop/etcd37/go.sum
      - run: git config --global --add safe.directory "$PWD" # it belongs to the runner's user
      - run: PYTHON=python3 .ci/run # the image's Python is also an optimized build
        env:
          BASE: ${{ github.event.pull_request.base.sha || github.event.before }}

  raft:
    name: Replay etcd's Raft traces
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    steps:
      - *checkout
      - id: raft
        run: awk '$1 == "go.etcd.io/raft/v3" { print "tag=" $2 }' tests/interop/etcd37/go.mod >> "$GITHUB_OUTPUT"
      - uses: actions/checkout@v6
        with:
          repository: etcd-io/raft
          ref: ${{ steps.raft.outputs.tag }}
          path: build/raft
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.11"
      - run: make test ARGS="tests/interop/test_raft_traces.py --raft-traces=build/raft"
