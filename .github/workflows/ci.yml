# Runs .ci/run, which decides what is tested, and once a week the newest libraries (docs/internals/testing.md#ci).
name: CI

on:
  push:
    branches: [main]
  pull_request:
  workflow_dispatch:
  schedule:
    - cron: "17 4 * * 1"

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}-${{ github.event_name }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  ci:
    runs-on: ubuntu-24.04
    timeout-minutes: 300 # a change may touch every platform
    container:
      image: debian:12
      # The tests make network namespaces, mount file systems and start virtual machines.
      options: --privileged --init --shm-size 2g
      volumes:
        - /tmp # the disks of the tests need a real file system, not the container's overlay
    steps:
      - name: Install what the checkout and .ci/run need
        run: |
          apt-get update -q
          apt-get install -q -y --no-install-recommends bzip2 ca-certificates git python3
          git config --system --add safe.directory "$GITHUB_WORKSPACE"
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0 # for the releases of the upgrade tests
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
          generate-run-shell: false
      - if: github.event_name != 'schedule'
        run: .ci/run
      - if: github.event_name == 'schedule'
        run: .ci/run --tox run -e newest
