# Each build is a job of its own, as two would not fit a runner's disk. GitHub ends a job after 360 minutes.
name: CI

on:
  push:
    branches: [main]
    tags: ["v*"]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

defaults:
  run:
    # Naming the shell turns on pipefail.
    shell: bash

env:
  CARGO_INCREMENTAL: "0"

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
          # The records of the releases are compared with their history.
          fetch-depth: 0
      - run: .github/prepare-runner
      - run: .ci/run

  upgrade:
    if: github.ref_type == 'tag'
    runs-on: ubuntu-24.04
    timeout-minutes: 240
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
          # The last release is built from the history.
          fetch-depth: 0
      - run: .github/prepare-runner
      - run: ci/test-upgrade

  build:
    if: github.ref_type == 'tag'
    runs-on: ubuntu-24.04
    timeout-minutes: 350
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - name: Check that Cargo.toml and the changelog have the tag's number
        run: |
          grep -Fx "version = \"${GITHUB_REF_NAME#v}\"" Cargo.toml
          grep -Fx "## ${GITHUB_REF_NAME#v}" CHANGELOG.md
      - run: .github/prepare-runner
      - run: ci/release
      - name: Build the image
        working-directory: dist
        env:
          # This is Debian with CA certificates.
          BASE: buildpack-deps:trixie-curl
        run: |
          version=${GITHUB_REF_NAME#v}
          name="flightcache-$version-x86_64"
          docker build --build-arg BASE --tag "flightcache:$version" - <"$name-image.tar.gz"
          docker run --rm --network none "flightcache:$version" --version
          docker save "flightcache:$version" | gzip >"$name-docker.tar.gz"
          sha256sum "$name-docker.tar.gz" >>SHA256SUMS
      - uses: actions/upload-artifact@v6
        with:
          name: dist
          path: dist
          if-no-files-found: error

  # Only this job may write, and it runs none of the repository's code.
  publish:
    needs: [test, upgrade, build]
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v7
        with:
          name: dist
      - env:
          GH_TOKEN: ${{ github.token }}
        run: gh release create "$GITHUB_REF_NAME" --repo "$GITHUB_REPOSITORY" --verify-tag --notes-file NOTES.md SHA256SUMS ./flightcache*
