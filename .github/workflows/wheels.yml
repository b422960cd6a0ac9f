# Builds and checks what a release publishes. It publishes nothing: CONTRIBUTING.md has that step.
name: Wheels

on:
  push:
    tags: ["v*"]
  pull_request:
    paths: [hatch_build.py, pyproject.toml, "byzflow/engine/passes/with_c/*.[ch]", .github/workflows/wheels.yml]
  workflow_dispatch:

permissions:
  contents: read

defaults:
  run:
    shell: bash

jobs:
  source:
    runs-on: ubuntu-latest
    timeout-minutes: 10
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with:
          python-version: "3.15"
      - run: python -m pip install build twine
      - run: python -m build --sdist
      - run: python -m twine check --strict dist/*
      - uses: actions/upload-artifact@v4
        with:
          name: dist-source
          path: dist/*.tar.gz
          if-no-files-found: error

  # Each wheel is built from the source archive, and serves all versions of Python.
  wheel:
    needs: source
    strategy:
      fail-fast: false
      matrix:
        # No Mac with an Intel processor: its last torch is 2.2, and byzflow needs 2.9.
        os: [ubuntu-24.04, ubuntu-24.04-arm, macos-latest]
    runs-on: ${{ matrix.os }}
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v4
        with:
          sparse-checkout: tests/packaging
      - uses: actions/setup-python@v5
        with:
          python-version: "3.15"
      - uses: actions/download-artifact@v4
        with:
          name: dist-source
          path: source

      - name: Build for Linux, against an old C library
        if: runner.os == 'Linux'
        run: |
          docker run --rm --volume "$PWD:/io" --workdir /io "quay.io/pypa/manylinux_2_28_$(uname -m)" bash -ec '
            /opt/python/cp314-cp314/bin/python -m pip wheel --verbose --no-deps --wheel-dir /tmp/built source/*.tar.gz
            auditwheel repair --wheel-dir dist /tmp/built/*.whl'
          python -m pip install torch --index-url https://download.pytorch.org/whl/cpu

      - name: Build for macOS
        if: runner.os == 'macOS'
        run: python -m pip wheel --verbose --no-deps --wheel-dir dist source/*.tar.gz

      # The build only warns if a compiler fails, so that users can install without one.
      - name: Check that all kernels are there, and agree with torch
        run: |
          python -m pip install dist/*.whl twine
          python tests/packaging/check_kernels.py

      - run: python -m twine check --strict dist/*
      - uses: actions/upload-artifact@v4
        with:
          name: dist-${{ matrix.os }}
          path: dist/*.whl
          if-no-files-found: error
