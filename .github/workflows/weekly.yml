# The slow tests, new random cases, and the lowest and newest versions of the dependencies.
name: Weekly
on:
  schedule:
    - cron: "17 3 * * 1"
  workflow_dispatch:
permissions:
  contents: read
jobs:
  make:
    name: make ${{ matrix.targets }} (Python ${{ matrix.python }})
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    strategy:
      fail-fast: false
      matrix:
        include:
          - {targets: test-all, python: "3.14"}
          - {targets: test-deep, python: "3.14"}
          - {targets: test-floors, python: "3.12"}
          - {targets: test-newest, python: "3.14"}
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: ./.github/actions/prepare
        with:
          python: ${{ matrix.python }}
      - run: make --keep-going ${{ matrix.targets }}
