# Runs the quick tier. The slow tests of .ci/run and `make soak` are not part of it (see CONTRIBUTING.md).
name: Tests

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  quick:
    name: make ${{ matrix.target }} (${{ matrix.os }})
    runs-on: ${{ matrix.os }}
    timeout-minutes: 40
    strategy:
      fail-fast: false
      matrix:
        include:
          - {os: ubuntu-latest, target: verify} # includes `make test`
          - {os: macos-latest, target: test}
    steps:
      - uses: actions/checkout@v6
        with:
          fetch-depth: 0 # the tests take released versions from the history
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - run: make ${{ matrix.target }}
      - name: Run the quick tests that need py-libp2p
        if: runner.os == 'Linux'
        run: |
          sudo apt-get update
          sudo apt-get install --yes libgmp-dev libffi-dev
          make setup-libp2p
          REQUIRE_LIBP2P=1 .venv/libp2p/bin/pytest -q -n 2 -m "libp2p and not slow and not soak"
