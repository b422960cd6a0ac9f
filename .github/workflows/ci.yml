# The targets of .ci/run, side by side. The quick tier runs on each Python that pyproject.toml names.
name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

# The CUDA build of torch nearly fills a runner's disk.
env:
  UV_TORCH_BACKEND: cpu

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  test:
    name: make ${{ matrix.target }} (Python ${{ matrix.python }})
    runs-on: ubuntu-latest
    timeout-minutes: 60
    strategy:
      fail-fast: false
      matrix:
        target:
          - lint
          - test
          - test-slow TEST=tests/lightning
          - test-slow TEST="tests/docs tests/released tests/actors"
          - test-slow TEST="--ignore=tests/lightning --ignore=tests/docs --ignore=tests/released --ignore=tests/actors"
          - test-paths
          - test-device
        python: ["3.14"]
        include:
          - { target: test, python: "3.15" }
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with:
          python-version: ${{ matrix.python }}
          cache: pip
          cache-dependency-path: constraints.txt
      - run: make ${{ matrix.target }} PYTHON=python

  # In a virtual environment, because Windows starts its Python through a launcher there.
  platform:
    name: ${{ matrix.os }}
    runs-on: ${{ matrix.os }}
    timeout-minutes: 60
    strategy:
      fail-fast: false
      matrix:
        include:
          - { os: windows-latest, scripts: Scripts }
          - { os: macos-latest, scripts: bin }
    defaults:
      run:
        shell: bash
    env:
      PYTHON: .venv/${{ matrix.scripts }}/python
      FLWR_TELEMETRY_ENABLED: "0"
      OMP_NUM_THREADS: "1"
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with:
          python-version-file: .python-version
      - name: Install
        run: |
          python -m venv .venv
          "$PYTHON" -m pip install -e ".[flower]" pytest pytest-timeout hypothesis
      - name: Run the README's line for Flower, also on a process pool
        run: |
          "$PYTHON" tests/packaging/check_platform.py
      - name: Run the core's quick tests that need no feature of Unix
        run: |
          "$PYTHON" -m pytest -m "not slow and not weekly" \
            tests/core/test_{declared_sizes,errors,numerics,participation,plain_call,records,rows,shards,shifted,spec}.py
      - name: Run the quick tier, in an environment of its own
        if: runner.os == 'macOS'
        run: make clean test PYTHON=python
