# Each push runs the linters, and the quick and the long tests. A hosted runner is not root, so that job skips the tests
# of network namespaces and mounts, and those whose tools it lacks. Each night and each release's tag run all checks.
name: test

on:
  push:
  pull_request:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

env:
  PIP_EXTRA_INDEX_URL: https://download.pytorch.org/whl/cpu # torch without NVIDIA's libraries

jobs:
  test:
    if: github.event_name == 'push' || github.event_name == 'pull_request'
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
          cache: pip
          cache-dependency-path: constraints.txt
      - run: scripts/test
      - run: scripts/test --long

  all:
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch' || github.ref_type == 'tag'
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    # .ci/run installs Debian's packages, and its tests make namespaces, mounts and containers as root.
    container:
      image: python:3.14-bookworm
      options: --privileged --init
      # Podman, the Docker Engines and the tests of large vectors need a file system that is no overlay.
      volumes:
        - /tmp
        - /var/tmp
        - /var/lib/containers
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      # With a .venv in place, pip installs the libraries, and takes torch from the index above.
      - run: '"$(scripts/python)" -m venv .venv'
      - run: .ci/run --all
