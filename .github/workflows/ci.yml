name: CI

on:
  push:
    branches: [main]
    tags: ["v*"]
  pull_request:
  schedule:
    - cron: "17 5 * * 1" # dependencies and their advisories change without a commit

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  checks:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    # .ci/run needs root on Debian. The fault tests create network namespaces and loop devices.
    container:
      image: python:3.15-bookworm
      options: --privileged --init --volume /dev:/dev
    steps:
      - uses: actions/checkout@v7
        with:
          fetch-depth: 0 # compatibility tests run released versions from the history
          persist-credentials: false
      - uses: actions/setup-node@v7
        with:
          node-version: 26
      - uses: mamba-org/setup-micromamba@v3
        with:
          init-shell: none
      - name: Run all checks
        run: |
          git config --global --add safe.directory "$GITHUB_WORKSPACE"
          .ci/run

  # Nothing is published: a maintainer uploads the wheel that this job keeps.
  wheel:
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: actions/setup-python@v7
        with:
          python-version: "3.15"
      - name: Build, check, install and run the wheel
        run: make check-release
        env:
          TAG: ${{ github.ref_type == 'tag' && github.ref_name || '' }}
          DLEDGER_SOURCE_URL: ${{ github.server_url }}/${{ github.repository }}/blob/${{ github.sha }}
      - uses: actions/upload-artifact@v7
        if: github.ref_type == 'tag'
        with:
          name: wheel
          path: dist/*.whl
          if-no-files-found: error

  audit:
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: actions/setup-python@v7
        with:
          python-version: "3.15"
      - run: make audit

  macos:
    runs-on: macos-15
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: actions/setup-python@v7
        with:
          python-version: "3.15"
      - run: python -m pip install -r tests/platforms/requirements.txt
      - name: Test the client, the command, `dledger up` and the fixtures
        run: >-
          python -m pytest -q tests/integration/platforms tests/unit/client
          tests/integration/testing/test_plugin.py tests/integration/client/test_examples.py

  windows:
    runs-on: windows-2025
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: actions/setup-python@v7
        with:
          python-version: "3.15"
      - run: python -m pip install -r tests/platforms/requirements.txt
      - name: Test the client and the command, as far as that needs no servers on Linux
        run: python -m pytest -q -p tests.platforms.windows
