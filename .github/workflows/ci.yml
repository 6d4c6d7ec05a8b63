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
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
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
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - run: .github/prepare-runner
      - run: ci/test-upgrade

  examples:
    if: github.ref_type == 'tag'
    runs-on: ubuntu-24.04
    timeout-minutes: 350
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
          # The last release's docs are taken from the history.
          fetch-depth: 0
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - run: .github/prepare-runner
      - run: ci/test-examples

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
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - run: .github/prepare-runner
      - run: ci/release
      - run: ci/smoke dist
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

  # Linux on x86-64 gets its wheels from `build`.
  wheels:
    if: github.ref_type == 'tag'
    strategy:
      matrix:
        include:
          - {runner: ubuntu-24.04-arm, target: aarch64-unknown-linux-gnu, name: aarch64-linux, tag: manylinux_2_28_aarch64}
          - {runner: macos-15, target: aarch64-apple-darwin, name: aarch64-macos, tag: macosx_11_0_arm64}
          - {runner: macos-15-intel, target: x86_64-apple-darwin, name: x86_64-macos, tag: macosx_11_0_x86_64}
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 350
    env:
      MACOSX_DEPLOYMENT_TARGET: "11.0"
      TARGET: ${{ matrix.target }}
      NAME: ${{ matrix.name }}
      TAG: ${{ matrix.tag }}
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - name: Install the tools
        run: |
          rust=$(sed -n 's/^rust-version = "\(.*\)"$/\1/p' Cargo.toml)
          rustup toolchain install "$rust" --profile minimal
          rustup default "$rust"
          python3 -m venv "$RUNNER_TEMP/venv"
          "$RUNNER_TEMP/venv/bin/pip" install --constraint ci/requirements.txt maturin wheel --requirement ci/requirements-release.txt
          echo "$RUNNER_TEMP/venv/bin" >>"$GITHUB_PATH"
      - name: Build and pack
        run: |
          options=(--locked --release --workspace --exclude flightcache-examples --lib --bin flightcache --bin flightcache-server --bin flightcache-bench)
          if [[ $RUNNER_OS == macOS ]]; then
            cargo build "${options[@]}" --target "$TARGET"
            module=lib_native.dylib
          else
            # This page size setting lets jemalloc run on kernels with pages of up to 64 KiB.
            JEMALLOC_SYS_WITH_LG_PAGE=16 cargo zigbuild "${options[@]}" --target "$TARGET.2.28"
            module=lib_native.so
          fi
          built="target/$TARGET/release"
          python3 ci/wheels "$built/flightcache" "$built/$module" "$TAG" dist
          folder="flightcache-${GITHUB_REF_NAME#v}-$NAME"
          mkdir -p "$folder/man/man1"
          cp LICENSE NOTICE "$built"/flightcache{,-server,-bench} "$folder"
          "$folder/flightcache" man "$folder/man/man1"
          tar -czf "dist/$folder.tar.gz" "$folder"
      - run: ci/smoke dist
      - uses: actions/upload-artifact@v6
        with:
          name: dist-${{ matrix.name }}
          path: dist
          if-no-files-found: error

  # Only the two jobs below may write, and they run none of the repository's code. Both can be run again after a failure.
  pypi:
    needs: [test, upgrade, examples, build, wheels]
    strategy:
      # The server comes first, as the client's extra `server` requires it.
      max-parallel: 1
      matrix:
        # PyPI accepts only one pending publisher for a workflow and an environment, so each project has its own environment.
        include:
          - {wheel: flightcache_server, environment: pypi-server}
          - {wheel: flightcache, environment: pypi-client}
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    environment: ${{ matrix.environment }}
    permissions:
      # PyPI trusts this job, so there is no token to keep.
      id-token: write
    steps:
      - uses: actions/download-artifact@v7
        with:
          pattern: dist*
          merge-multiple: true
      - env:
          WHEEL: ${{ matrix.wheel }}
        run: mkdir wheels && cp "$WHEEL"-*.whl wheels
      - uses: pypa/gh-action-pypi-publish@release/v1
        with:
          packages-dir: wheels
          skip-existing: true

  publish:
    needs: pypi
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    environment: release
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v7
        with:
          pattern: dist*
          merge-multiple: true
      # The release is a draft until it has all files. A published release is never changed.
      - env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
        run: |
          sha256sum -- flightcache* >SHA256SUMS
          if ! is_draft=$(gh release view "$GITHUB_REF_NAME" --json isDraft --jq .isDraft); then
            gh release create "$GITHUB_REF_NAME" --draft --verify-tag --notes-file NOTES.md
            is_draft=true
          fi
          if [[ $is_draft == true ]]; then
            gh release upload "$GITHUB_REF_NAME" --clobber SHA256SUMS ./flightcache*
            gh release edit "$GITHUB_REF_NAME" --draft=false
          fi
