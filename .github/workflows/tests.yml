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
    name: make ${{ matrix.target }} (${{ matrix.os }}, Python ${{ matrix.python }})
    runs-on: ${{ matrix.os }}
    timeout-minutes: 40
    strategy:
      fail-fast: false
      matrix:
        include:
          - {os: ubuntu-latest, python: "3.13", target: test}
          - {os: ubuntu-latest, python: "3.14", target: test}
          - {os: ubuntu-latest, python: "3.15", target: verify} # includes `make test`
          - {os: macos-latest, python: "3.15", target: test}
    steps:
      - uses: actions/checkout@v6
        with:
          fetch-depth: 0 # the tests take released versions from the history
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: ${{ matrix.python }}
      - name: Require py-libp2p, so that its tests are not left out
        if: matrix.python == '3.13'
        run: |
          sudo apt-get update
          sudo apt-get install --yes libgmp-dev
          echo REQUIRE_LIBP2P=1 >> "$GITHUB_ENV"
      # Without PYTHON, the setup could choose another Python that the runner has.
      - run: make ${{ matrix.target }} PYTHON=python${{ matrix.python }}
