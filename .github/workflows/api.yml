# The tests that depend on the client or on the server's API. They also run every week, in `make test-all`.
name: api

on:
  push:
    branches: ["**"]
    paths: &paths
      - proto/**
      - src/kvorum/client/**
      - src/kvorum/recipes/**
      - src/kvorum/_toolkit/**
      - src/kvorum/_wire/http2/**
      - src/kvorum/_wire/net/**
      - src/kvorum/_member/api/**
      - tests/suites/conformance/**
      - tests/integration/client/**
      - tests/integration/recipes/**
      - tests/integration/toolkit/**
  pull_request:
    paths: *paths

permissions:
  contents: read

jobs:
  api:
    name: The client without Linux and under gevent, and a sample of etcd's tests
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.11"
      - uses: actions/setup-go@v6
        with:
          go-version-file: tests/interop/etcd37/go.mod
          cache-dependency-path: tests/interop/*/go.sum
      - name: Allow user namespaces, in which etcd's tests run
        run: sudo sysctl kernel.apparmor_restrict_unprivileged_userns=0
      - run: make --keep-going test-portable test-gevent test-conformance
