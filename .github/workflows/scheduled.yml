# The checks that take too long for every push. docs/evaluate/how-kvorum-is-tested.md describes them.
# Random tests get new seeds in each run, except those that search for planted bugs.
#
# `make kubelet` cannot run here: it needs cgroup v1, and GitHub's runners only have v2. To run it
# every week, set the repository variable KUBELET_RUNNER to the label of a self-hosted runner.
name: scheduled

on:
  schedule:
    - cron: "17 3 * * 1"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  all:
    name: ${{ matrix.name }}
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    strategy:
      fail-fast: false
      matrix:
        include:
          - name: all-tests
            command: .ci/run --all
          # `.ci/run` installs the programs that the tests need.
          - name: races-idle
            command: .ci/run && make races ARGS="--idle 6 --busy 0"
          - name: races-busy
            command: .ci/run && make races ARGS="--idle 0 --busy 3"
    env:
      PYTHON: python3
    # The tests need Debian's packages, and root to create namespaces.
    container:
      image: python:3.11-trixie
      options: --privileged --init
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: actions/setup-go@v6
        with:
          go-version-file: tests/interop/etcd37/go.mod
          cache-dependency-path: tests/interop/etcd37/go.sum
      - run: git config --global --add safe.directory "$PWD" # it belongs to the runner's user
      - run: ${{ matrix.command }}
      - uses: actions/upload-artifact@v6
        if: failure()
        with:
          name: ${{ matrix.name }}
          if-no-files-found: ignore
          path: build/races

  test:
    name: ${{ matrix.name }}
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    strategy:
      fail-fast: false
      matrix:
        include:
          - name: conformance-kvorum
            command: make conformance
          - name: conformance-stalls
            command: make conformance ARGS="stalls --rounds=7"
          - name: conformance-etcd
            command: make conformance ARGS=--etcd
          - name: kubernetes-kvorum
            command: make kubernetes
          - name: kubernetes-etcd
            command: make kubernetes ARGS=--etcd
          - name: etcd-releases
            command: make test ARGS="--long tests/interop/test_etcd_releases.py"
          - name: versions-oldest
            command: make test-versions ONLY=oldest
          - name: versions-newest
            command: make test-versions ONLY=newest
          - name: procedures
            command: make test ARGS="--long --dist load tests/interop/procedures"
          - name: installations
            command: make test ARGS="--long --dist load tests/e2e/packaging"
          - name: scrubs
            command: make test ARGS="--long --chaos-seconds 3600 tests/e2e/corruption/test_scrub.py"
          - name: autopilot
            needs-root: true
            command: sudo -E env "PATH=$PATH" make test ARGS="--long tests/e2e/autopilot"
          - name: bad-year
            needs-root: true
            command: sudo -E env "PATH=$PATH" make etcd37 test ARGS="--long tests/e2e/up tests/e2e/join"
          - name: fast-failover
            needs-root: true
            command: sudo -E env "PATH=$PATH" make etcd37 test ARGS="--long tests/e2e/chaos/test_fast_failover.py"
          - name: sim
            command: make sim
          - name: sim-bugs
            command: make .venv/.ready && .venv/bin/python -m sim --bugs
          - name: lifecycle-bugs
            command: make .venv/.ready && .venv/bin/python -m sim.lifecycle --bugs
          - name: fuzz
            command: make fuzz
          - name: fuzz-bugs
            command: make .venv/.ready && .venv/bin/python -m fuzz --bugs
          - name: crash
            command: make crash
          - name: corruption
            command: make corruption ARGS="--seed $GITHUB_RUN_NUMBER"
          - name: power-cuts
            needs-root: true
            command: sudo -E env "PATH=$PATH" make power-cuts
          - name: differential
            command: make etcd37 test ARGS="--long tests/interop/differential"
          - name: archive
            command: make test ARGS="--long tests/integration/operations/backup/test_random_archive.py"
          - name: chaos
            needs-root: true
            command: sudo -E env "PATH=$PATH" make etcd37 chaos
          - name: client-chaos
            command: make client-chaos
          - name: celery-suite
            command: make celery
          - name: celery-faults
            command: make test ARGS="--long --dist load --fault-seconds 1200 tests/e2e/celery"
          - name: torch
            command: make torch
          - name: image
            command: sudo -E env "PATH=$PATH" make test-image
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
          fetch-depth: 0 # the image is upgraded from an earlier commit
      - uses: actions/setup-python@v6
        with:
          python-version: | # the last one is the default
            3.14
            3.11
      - uses: actions/setup-go@v6
        with:
          go-version-file: tests/interop/etcd37/go.mod
          cache-dependency-path: tests/interop/*/go.sum
      - name: Allow user namespaces, in which etcd's tests run
        run: sudo sysctl kernel.apparmor_restrict_unprivileged_userns=0
      - name: Install Kubernetes
        if: startsWith(matrix.name, 'kubernetes')
        run: |
          conda create --yes --prefix "$RUNNER_TEMP/kubernetes" --override-channels --channel conda-forge kubernetes-server
          echo "KUBERNETES_BIN_DIR=$RUNNER_TEMP/kubernetes/bin" >> "$GITHUB_ENV"
      - name: Install nftables for firewalls, FUSE for slow disks, and file systems
        if: matrix.needs-root
        run: |
          sudo apt-get update
          sudo apt-get install --yes nftables fuse3 libfuse3-dev pkg-config xfsprogs btrfs-progs
      - name: Install Redis
        if: matrix.name == 'celery-suite'
        run: |
          sudo apt-get update
          sudo apt-get install --yes redis-server
      - name: Install Podman and debootstrap
        if: matrix.name == 'image'
        run: |
          sudo apt-get update
          sudo apt-get install --yes podman debootstrap debian-archive-keyring
      - run: ${{ matrix.command }}
      - uses: actions/upload-artifact@v6
        if: always()
        with:
          name: ${{ matrix.name }}
          if-no-files-found: ignore
          path: |
            build/results
            build/celery
            build/conformance-*/*/*.log
            build/kubernetes/**/*.log

  kubelet:
    if: vars.KUBELET_RUNNER != ''
    runs-on: ${{ vars.KUBELET_RUNNER }}
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
          fetch-depth: 0
      - run: sudo -E env "PATH=$PATH" make kubelet
