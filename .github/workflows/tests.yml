# What every change must pass: the targets of .ci/run, the demo and the manual.
name: Tests
on:
  push:
    branches: [main]
  pull_request:
concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: true
permissions:
  contents: read
jobs:
  make:
    name: make ${{ matrix.targets }} (Python ${{ matrix.python }})
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    strategy:
      fail-fast: false
      matrix:
        include:
          - {targets: demo test, python: "3.15"}
          - {targets: demo test, python: "3.14"}
          - {targets: test-aim, python: "3.12"}
          - {targets: lint docs, python: "3.14"}
          - {targets: test-long, python: "3.14"}
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: ./.github/actions/prepare
        with:
          python: ${{ matrix.python }}
      - run: make --keep-going ${{ matrix.targets }}
