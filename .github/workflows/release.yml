# Builds and tests a release, and publishes it if a version was tagged. When started by hand, it
# publishes nothing. The steps are in scripts/release.py, so that `make release` can run them too.
#
# Before the first release, the owner of the accounts must do this once:
# - On GitHub, create the environments `pypi-kvorum` and `pypi-etcd3`, and restrict them to `v*`
#   tags. Allow only maintainers to create these tags.
# - On PyPI, add two pending trusted publishers for this repository and workflow: `kvorum` with the
#   environment `pypi-kvorum`, and `kvorum-etcd3` with `pypi-etcd3`.
# - Pin the actions below to commit hashes, for example with `pinact run`.
# - After the image has been pushed for the first time, make its package on GitHub public.
#
# To verify a published file, run `gh attestation verify FILE --repo OWNER/REPOSITORY`. To rebuild
# the sdists and pure wheels, run `make release STEPS=build` on the tag. A compiled wheel is only
# identical in the same container image, which the pinned version of cibuildwheel selects.
name: release

on:
  push:
    tags: ["v*"]
  workflow_dispatch:

permissions: {}

concurrency:
  group: release-${{ github.ref }}

defaults:
  run:
    shell: bash

jobs:
  build:
    name: Build the sdists and pure wheels
    runs-on: ubuntu-24.04
    permissions: &read
      contents: read
    steps:
      - &checkout
        uses: actions/checkout@v6
        with:
          persist-credentials: false
      - &python
        uses: actions/setup-python@v6
        with:
          python-version: "3.11"
      - run: python scripts/release.py version build sbom
      - uses: actions/upload-artifact@v6
        with:
          name: dist-pure
          path: dist/

  wheels:
    name: Compile for ${{ matrix.libc }} on ${{ matrix.runner }}
    needs: build
    runs-on: ${{ matrix.runner }}
    permissions: *read
    strategy:
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
        libc: [manylinux, musllinux]
    steps:
      - *checkout
      - *python
      - &pure
        uses: actions/download-artifact@v7
        with:
          name: dist-pure
          path: dist
      - run: python scripts/release.py cibuildwheel
        env:
          CIBW_SKIP: ${{ matrix.libc == 'manylinux' && '*-musllinux_*' || '*-manylinux_*' }}
      - uses: actions/upload-artifact@v6
        with:
          name: dist-${{ matrix.libc }}-${{ matrix.runner }}
          path: dist/*linux*.whl

  reproduce:
    name: Build again and compare
    needs: build
    runs-on: ubuntu-24.04
    permissions: *read
    steps:
      - *checkout
      - *python
      - *pure
      - run: python scripts/release.py reproduce compile recompile

  check:
    name: Check the files and upgrades
    needs: wheels
    runs-on: ubuntu-24.04
    permissions: *read
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
          fetch-depth: 0 # the upgrade test builds the previous release
      - *python
      - &all
        uses: actions/download-artifact@v7
        with:
          pattern: dist-*
          path: dist
          merge-multiple: true
      - run: python scripts/release.py check install upgrade

  suite:
    name: Run all tests against the wheels
    needs: wheels
    runs-on: ubuntu-24.04
    permissions: *read
    # The tests need Debian's packages, and root to create namespaces.
    container:
      image: python:3.11-trixie
      options: --privileged --init
    steps:
      - *checkout
      - &go
        uses: actions/setup-go@v6
        with:
          go-version-file: tests/interop/etcd37/go.mod
          cache: false # other workflows could have written to a cache
      - *all
      - run: git config --global --add safe.directory "$PWD" # it belongs to the runner's user
      - run: python scripts/release.py suite

  client:
    name: Test the client on ${{ matrix.runner }} with Python ${{ matrix.python }}
    needs: build
    runs-on: ${{ matrix.runner }}
    permissions: *read
    strategy:
      fail-fast: false
      matrix:
        runner: [ubuntu-24.04, windows-2025, macos-15]
        python: ["3.11", "3.12", "3.13", "3.14", "3.14t", "3.x"] # 3.x is the newest
    steps:
      - *checkout
      - uses: actions/setup-python@v6
        with:
          python-version: ${{ matrix.python }}
          check-latest: true
      - *go
      - *pure
      - run: python scripts/release.py client

  alpine:
    name: Test the client on Alpine
    needs: build
    runs-on: ubuntu-24.04
    permissions: *read
    steps:
      - *checkout
      - *go
      - *pure
      - run: CGO_ENABLED=0 go build -C tests/interop/etcd37 -o "$PWD/build/etcd" .
      - run: >-
          docker run --rm --volume "$PWD:/kvorum" --workdir /kvorum
          --env KVORUM_ETCD37=/kvorum/build/etcd python:3-alpine
          python scripts/release.py client

  macos:
    name: Test the server on macOS
    needs: build
    runs-on: macos-15
    permissions: *read
    steps:
      - *checkout
      - *python
      - *pure
      - run: python scripts/release.py macos

  image:
    name: Build the image for ${{ matrix.arch }}
    runs-on: ${{ matrix.runner }}
    permissions: *read
    strategy:
      matrix:
        include:
          - { arch: amd64, runner: ubuntu-24.04 }
          - { arch: arm64, runner: ubuntu-24.04-arm }
    steps:
      - *checkout
      - *python
      - run: python scripts/release.py image
      - uses: actions/upload-artifact@v6
        with:
          name: image-${{ matrix.arch }}
          path: dist/image.tar

  # The remaining jobs can sign or publish, so they run no code from the repository.
  attest:
    name: Sign the provenance
    if: github.event_name == 'push'
    needs: [reproduce, check, suite, client, alpine, macos, image]
    runs-on: ubuntu-24.04
    permissions:
      id-token: write # to sign
      attestations: write # to store the signed statements
    steps:
      - *all
      - uses: actions/attest-build-provenance@v3
        with:
          subject-path: dist/*
      - id: sbom
        run: |
          {
            echo "kvorum=$(echo dist/kvorum-*.cdx.json)"
            echo "etcd3=$(echo dist/kvorum_etcd3-*.cdx.json)"
          } >> "$GITHUB_OUTPUT"
      - uses: actions/attest-sbom@v3
        with:
          subject-path: dist/kvorum-*.whl
          sbom-path: ${{ steps.sbom.outputs.kvorum }}
      - uses: actions/attest-sbom@v3
        with:
          subject-path: dist/kvorum_etcd3-*.whl
          sbom-path: ${{ steps.sbom.outputs.etcd3 }}

  publish-kvorum:
    name: Publish kvorum
    needs: attest
    runs-on: ubuntu-24.04
    environment: pypi-kvorum
    permissions: &pypi
      id-token: write # PyPI trusts this workflow, so there is no password
    steps:
      - *all
      - run: rm dist/*.cdx.json dist/kvorum_etcd3-*
      - uses: pypa/gh-action-pypi-publish@release/v1

  publish-etcd3:
    name: Publish kvorum-etcd3
    needs: publish-kvorum
    runs-on: ubuntu-24.04
    environment: pypi-etcd3
    permissions: *pypi
    steps:
      - *all
      - run: rm dist/*.cdx.json dist/kvorum-*
      - uses: pypa/gh-action-pypi-publish@release/v1

  publish-image:
    name: Publish the image
    needs: publish-etcd3
    runs-on: ubuntu-24.04
    permissions:
      packages: write # to push the image
      id-token: write # to sign
      attestations: write # to store the signed statement
    steps:
      - uses: actions/download-artifact@v7
        with:
          pattern: image-*
      - id: push
        env:
          GH_TOKEN: ${{ github.token }}
        run: |
          name="ghcr.io/${GITHUB_REPOSITORY,,}"
          image="$name:${GITHUB_REF_NAME#v}"
          docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<< "$GH_TOKEN"
          for arch in amd64 arm64; do
            docker load --input "image-$arch/image.tar"
            docker tag kvorum "$image-$arch"
            docker push "$image-$arch"
          done
          docker buildx imagetools create --tag "$image" "$image-amd64" "$image-arm64"
          digest=$(docker buildx imagetools inspect "$image" --format '{{json .Manifest}}' | jq -r .digest)
          printf 'name=%s\ndigest=%s\n' "$name" "$digest" >> "$GITHUB_OUTPUT"
      - uses: actions/attest-build-provenance@v3
        with:
          subject-name: ${{ steps.push.outputs.name }}
          subject-digest: ${{ steps.push.outputs.digest }}
          push-to-registry: true

  announce:
    name: Create the release page
    needs: publish-image
    runs-on: ubuntu-24.04
    permissions:
      contents: write # to create the release
    steps:
      - *all
      - env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
        run: |
          prerelease=true
          if [[ $GITHUB_REF_NAME =~ ^v[0-9.]+$ ]]; then prerelease=false; fi
          gh release create "$GITHUB_REF_NAME" dist/* --verify-tag --prerelease="$prerelease" \
            --notes "See the [changelog]($GITHUB_SERVER_URL/$GH_REPO/blob/$GITHUB_REF_NAME/CHANGELOG.md)."
