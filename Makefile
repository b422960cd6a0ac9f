# Everything from a fresh clone: each target makes its own set-up in .venv, and does so again only when
# pyproject.toml, constraints.txt or peers.txt change. Needed beforehand: Python >= 3.14 with venv, and make.

# .python-version names the last Python for which Ray has a build. `flwr run` and the slow tests need Ray.
RAY_PYTHON := python$(shell cat .python-version)
PYTHON ?= $(shell $(RAY_PYTHON) -V > /dev/null 2>&1 && echo $(RAY_PYTHON) || echo python3)
VENV := .venv
BIN := $(VENV)/bin
PIP := $(BIN)/python -m pip --disable-pip-version-check
PINS := pyproject.toml constraints.txt
# The pins have wheels up to the last Python that pyproject.toml names. On a later one, the demo does without them.
LAST_PYTHON := $(shell sed -n 's/.*"Programming Language :: Python :: \(3\.[0-9]*\)".*/\1/p' pyproject.toml | tail -1)
HAS_PINS := -c 'import sys; sys.exit(sys.version_info[:2] > tuple(map(int, "$(LAST_PYTHON)".split("."))))'
IS_PINNED = $(shell $(PYTHON) $(HAS_PINS) 2> /dev/null && echo yes)
CONSTRAINTS = $(if $(IS_PINNED),-c constraints.txt)
TORCH = torch
# `venv` keeps the interpreter of an existing folder, so another one needs an empty folder.
FIND_BASE = $(shell $(1) -c 'import sys; print(sys._base_executable)' 2> /dev/null)
BASE_PYTHON = $(call FIND_BASE,$(PYTHON))
IS_OTHER_PYTHON = $(shell [ "$(BASE_PYTHON)" -ef "$(call FIND_BASE,$(BIN)/python)" ] || echo yes)
# pip would write bytecode on one core, also for the libraries' own tests. Like pip, ignore files for a newer Python.
INSTALL := $(PIP) install --quiet --no-compile
# PyPI's torch for Linux brings 5 GB of CUDA. With UV_TORCH_BACKEND=cpu, uv installs PyTorch's small build before pip looks.
# The arguments are the environment and the requirement.
PREINSTALL_TORCH = $(if $(UV_TORCH_BACKEND),$(1)/bin/pip install --quiet uv && $(1)/bin/uv pip install --quiet --no-deps --python $(1) $(2))
COMPILE := $(BIN)/python -W ignore -m compileall -qq -j 0 -x '/(tests|templates)/' $(VENV)/lib byzflow plugins strategies || true

# Nothing here reports home, asks for updates or waits for a window.
export FLWR_TELEMETRY_ENABLED := 0
export FLWR_DISABLE_UPDATE_CHECK := 1
export RAY_USAGE_STATS_ENABLED := 0
export MPLBACKEND := Agg
# Without bytecode, each process of a test compiles the source again.
unexport PYTHONDONTWRITEBYTECODE

.DEFAULT_GOAL := help
.PHONY: help demo test test-slow test-repeat test-weekly test-all test-paths test-device test-released test-oldest test-newest release-record lint reference pictures docs build constraints clean other-python pinned-python

help:  ## show this list
	@sed -n 's/^\([a-z-]*\):.*## /\1\t/p' $(MAKEFILE_LIST) | while IFS="$$(printf '\t')" read -r name text; \
		do printf '  make %-15s %s\n' "$$name" "$$text"; done

demo: $(VENV)/ready  ## train on real digits while clients lie; print and draw what survives (DEMO="--f 3 ...")
	$(BIN)/byzflow demo --f 2 $(DEMO)

# A file's tests stay together, in their order. Two files run at a time, so that two cores are not overloaded.
# One thread for each process: threads of torch that wait for each other on few cores made small models 20 times slower.
# A process that dies ends the run with the name of its test: after a new start, pytest-xdist waits for ever.
PYTEST := OMP_NUM_THREADS=1 $(BIN)/python -m pytest --max-worker-restart 0 --dist loadfile --no-loadscope-reorder --durations 12
QUICK := -m "(smoke or not (medium or slow)) and not weekly"

test: $(VENV)/ready-dev  ## run the quick tests (TEST="tests/core -x" runs some)
	$(PYTEST) -n 2 $(QUICK) $(TEST)

# Many of these tests wait, so more of them run than there are cores.
CONCURRENT := build/concurrent.json
REPEATS := 4
REPEAT := $(PYTEST) -q --dist load --repeat-listed=$(CONCURRENT) --repeats $(REPEATS)
# These folders test the code that runs concurrently. A path in TEST replaces them.
REPEATED := $(if $(filter tests%,$(TEST)),,tests/actors tests/transport tests/graph tests/federation) $(TEST)

test-repeat: $(VENV)/ready-dev  ## repeat the quick and medium tests with sockets, threads, processes or clocks, idle and busy (REPEATS=4)
	$(PYTEST) -q -n 2 -m "smoke or not slow" --list-concurrent=$(CONCURRENT) $(REPEATED)
	$(REPEAT) -n 3 $(REPEATED)
	$(REPEAT) -n 4 --busy 2 $(REPEATED)

test-slow: $(VENV)/ready-dev  ## run the tests that start processes or take long, but not the weekly ones
	$(PYTEST) -n 2 -m "(medium or slow) and not smoke and not weekly" $(TEST)

test-weekly: $(VENV)/ready-dev  ## run the broad sweeps and long runs that .ci/run leaves to a weekly job
	$(PYTEST) -n 2 -m weekly $(TEST)
	$(if $(TEST),,$(MAKE) test-paths test-device MARKS=weekly)

test-all: $(VENV)/ready-dev  ## run the quick, slow and weekly tests
	$(PYTEST) -n 2 $(TEST)

# What every path must agree on: the definitions, their properties, and the passes themselves.
CORE := $(patsubst %,tests/core/test_%.py,numerics kernel_backends row_tables rows shards shifted streamed)
NUMBERS := $(patsubst %,tests/operators/test_%.py,golden golden_search properties spectrum) $(CORE)
MARKS := not weekly
# With MARKS=weekly, all tests run on all other families of kernels. Otherwise, the quick and medium ones run on the next family.
IS_WEEKLY := $(filter weekly,$(firstword $(MARKS)))
PATH_MARKS := $(if $(IS_WEEKLY),,$(MARKS) and not slow)
FAMILIES := $(if $(IS_WEEKLY),1:,1:2)

test-paths: export OMP_NUM_THREADS := 1
test-paths: $(VENV)/ready-dev  ## run the numbers' tests on other kernels than `make test`, and on torch
	set -e; paths=$$($(BIN)/python -c 'from byzflow.engine.passes.with_c import kernels; print(*kernels.list_kernel_families()[$(FAMILIES)])'); \
	for path in $$paths torch; do \
		BYZFLOW_KERNELS=$$path $(BIN)/python -m pytest -q -n 2 -m "$(PATH_MARKS)" $(NUMBERS); done

DEVICE := second
DEVICE_TESTS := tests/devices tests/operators/test_golden.py tests/operators/test_golden_search.py

test-device: $(VENV)/ready-dev  ## run the tests for GPUs on a simulated one (DEVICE=cuda takes a real one)
	BYZFLOW_TEST_DEVICE=$(DEVICE) $(PYTEST) -q -n 2 -m "$(MARKS)" $(DEVICE_TESTS)

test-released: export OMP_NUM_THREADS := 1
test-released: $(VENV)/ready-dev  ## run the programs that the latest release showed its users, and open the files of all releases
	$(BIN)/python -m pytest -q tests/released
	$(BIN)/python -m tests.released.programs

release-record: $(VENV)/ready-dev  ## write this version's interface, pages and stored files into tests/data/released/
	OMP_NUM_THREADS=1 $(BIN)/python -m tests.released.record

# uv takes the lowest version of each direct requirement, but gives up on Lightning's: so that is named. Triton needs
# setuptools.
OLDEST := build/oldest
MAIN := tests/flower/test_robust.py tests/flower/test_state.py tests/flower/test_try.py tests/lightning/test_robust_ddp.py \
	tests/lightning/test_virtual_workers.py tests/actors/test_ray.py tests/core/test_kernel_backends.py tests/packaging/test_broken_plugins.py \
	tests/core/test_private_names.py

test-oldest: export OMP_NUM_THREADS := 1
test-oldest: $(VENV)/ready  ## run the main tests on the oldest versions of torch, Lightning, Flower and Ray that are supported
	$(BIN)/uv venv --quiet --clear --python $(BIN)/python $(OLDEST)
	$(BIN)/uv pip install --quiet --python $(OLDEST) --compile-bytecode --resolution lowest-direct --group test "setuptools>=70" \
		"$$(sed -n 's/^lightning = \["lightning>=\(.*\)"\]/lightning==\1/p' pyproject.toml)" -e ".[flower,lightning,ray,plots,net]"
	$(OLDEST)/bin/byzflow doctor
	$(OLDEST)/bin/python -m pytest -n 2 --max-worker-restart 0 --dist loadfile -W default --disable-warnings $(MAIN)

# pip alone would settle for an old Flower, and Flower pins Ray: so each is upgraded in turn. Warnings stay errors,
# which shows what these versions deprecate.
NEWEST := build/newest
NEWEST_PYTHON ?= $(RAY_PYTHON)
NEWEST_PIP = $(NEWEST)/bin/python -m pip --disable-pip-version-check install --quiet
NEWEST_PYTEST = $(NEWEST)/bin/python -m pytest -q -n 2 --max-worker-restart 0 --dist loadfile

test-newest: export OMP_NUM_THREADS := 1
test-newest:  ## run the main tests and the simulated GPU on the newest torch, Lightning, Flower and Ray
	@command -v $(NEWEST_PYTHON) > /dev/null || { echo "$(NEWEST_PYTHON) is missing: make NEWEST_PYTHON=..."; exit 1; }
	$(NEWEST_PYTHON) -m venv --clear $(NEWEST)
	$(NEWEST_PIP) --upgrade pip
	$(call PREINSTALL_TORCH,$(NEWEST),torch)
	$(NEWEST_PIP) torch
	$(NEWEST_PIP) -e ".[all]" --group test
	$(NEWEST_PIP) --upgrade flwr lightning pytorch-lightning torchmetrics torchdata datasets
	$(NEWEST_PIP) --upgrade "ray[train]"
	$(NEWEST)/bin/byzflow doctor
	$(NEWEST_PYTEST) $(MAIN) tests/lightning/test_loaders.py
	$(NEWEST_PYTEST) -m weekly tests/lightning/test_ray_train.py
	BYZFLOW_TEST_DEVICE=second $(NEWEST_PYTEST) $(DEVICE_TESTS)

lint: $(VENV)/ready-dev  ## check style and types
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .
	$(BIN)/mypy

reference: $(VENV)/ready-dev  ## write the tables of operators, keys, commands and names into docs/
	$(BIN)/python docs/reference_tables.py

pictures: $(VENV)/ready-dev  ## draw the pictures of the manual from real runs; one needs Chromium or Chrome
	OMP_NUM_THREADS=1 $(BIN)/python docs/pictures.py

docs: $(VENV)/ready-dev  ## build the documentation into docs/_build/html; a warning is an error
	$(BIN)/sphinx-build -W --keep-going -q -b html docs docs/_build/html

# A wheel for Linux gets the tag of the oldest system that it runs on, which package indexes ask for.
build: $(VENV)/ready-dev  ## build the wheel and the source archive into dist/
	rm -rf dist
	$(BIN)/hatchling build
	@for wheel in dist/*-linux_*.whl; do if [ -e "$$wheel" ]; then \
		PATH="$(CURDIR)/$(BIN):$$PATH" $(BIN)/auditwheel repair --wheel-dir dist "$$wheel" && rm "$$wheel"; fi; done

clean:  ## remove everything that the other targets made
	rm -rf $(VENV) build dist docs/_build demo-out .pytest_cache .mypy_cache .ruff_cache .hypothesis

# What torch built for CUDA brings in versions of its own is not pinned.
constraints:  ## write constraints.txt anew from the newest versions that work together
	$(PYTHON) -m venv --clear build/pins
	build/pins/bin/pip install --upgrade pip
	build/pins/bin/pip install torch
	build/pins/bin/pip install -e ".[flower,plots]" --group dev
	{ echo "# Exact versions of everything that 'make demo' and 'make test' install; 'make constraints' writes this."; \
		build/pins/bin/pip freeze --all --exclude byzflow | sed -e 's/+[^ ]*$$//' -e '/^cuda-/d' -e '/^nvidia-/d'; } > constraints.txt
	rm -rf build/pins

# Without PYTHON=..., a finished environment stays, whichever Python made it.
ifneq ($(origin PYTHON),file)
$(VENV)/ready: $(if $(IS_OTHER_PYTHON),other-python)
else ifneq ($(and $(wildcard $(VENV)/ready),$(call FIND_BASE,$(BIN)/python)),)
PYTHON := "$(call FIND_BASE,$(BIN)/python)"
endif

# torch goes first and alone: whatever wants it afterwards is content, and no other build of it is looked for.
$(VENV)/ready: $(PINS)
	@$(PYTHON) -c 'import sys; sys.exit(sys.version_info < (3, 14) and "byzflow needs Python >= 3.14: make PYTHON=...")'
	$(if $(IS_PINNED),,@echo "The tested versions need Python 3.14 to $(LAST_PYTHON), so this installs the newest ones, without pins.")
	$(if $(wildcard $@),,rm -f $(BIN)/python*)
	"$(BASE_PYTHON)" -m venv $(if $(IS_OTHER_PYTHON),--clear) $(VENV)
	$(PIP) install --quiet --upgrade $(CONSTRAINTS) pip
	$(call PREINSTALL_TORCH,$(VENV),$(TORCH))
	$(INSTALL) $(CONSTRAINTS) $(TORCH)
	$(INSTALL) $(CONSTRAINTS) $(CONSTRAINTS:-c=--build-constraint) -e ".[flower,plots]"
	$(COMPILE)
	@touch $@

pinned-python:
	@echo "The tests need Python 3.14 to $(LAST_PYTHON), and $(PYTHON) is newer or missing: make $(MAKECMDGOALS) PYTHON=python$(LAST_PYTHON)"; exit 1

# The libraries that the tests compare with, those of pretrained models, other data loaders and Triton get folders of their own.
$(VENV)/ready-dev: $(if $(IS_PINNED),,pinned-python) $(VENV)/ready tests/operators/peers.txt tests/flower/hub.txt tests/lightning/loaders.txt tests/triton_kernels/triton.txt
	$(INSTALL) -c constraints.txt --group dev
	$(COMPILE)
	$(INSTALL) --upgrade --no-deps --target $(VENV)/peers -r tests/operators/peers.txt
	$(INSTALL) --upgrade --no-deps --target $(VENV)/hub -r tests/flower/hub.txt
	$(INSTALL) --upgrade --no-deps --target $(VENV)/loaders -r tests/lightning/loaders.txt
	$(INSTALL) --upgrade --no-deps --target $(VENV)/triton -r tests/triton_kernels/triton.txt
	@touch $@
