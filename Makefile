# Each target installs what it needs into .venv. CONTRIBUTING.md says what they do.
VENV := .venv
BIN := $(VENV)/bin
# The versions that we test. With `CONSTRAINTS=`, pip keeps what is installed and chooses the rest.
CONSTRAINTS := constraints.txt
AIM_PORT ?= 43800
# Compiling every module would be half of an install. Python compiles and stores those that run.
export PYTHONDONTWRITEBYTECODE :=

.PHONY: demo test test-long test-slow test-all test-deep test-gpu test-newest test-stacks \
	test-aim test-floors lint docs dashboard setup environment constraints clean
.NOTPARALLEL:
.DEFAULT_GOAL := setup

# Steps take at least 0.1 s, so that on a fast machine too the killed learner is back before the end.
demo: install-kit
	$(BIN)/dd-lightning launch experiment=demo chaos=kill_learner launcher.step_floor_s=0.1 \
		$$(test -x $(BIN)/aim && echo 'logger=[csv,aim]')

dashboard: install-kit,aim
	$(BIN)/dd-lightning dashboard --port $(AIM_PORT)

docs: install-docs
	$(BIN)/python scripts/build_docs.py

lint: install-dev
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .
	$(BIN)/python -m codespell_lib
	$(BIN)/python scripts/check_style.py
	$(BIN)/python scripts/check_types.py

# --- Tests. tests/suites.py puts each into one of three suites: short, long and slow. ---

PYTEST := OMP_NUM_THREADS=1 $(BIN)/python -m pytest
# One process for each core. Give a lower number where memory is short.
JOBS ?= $(shell env -u OMP_NUM_THREADS nproc)
BY_FILE := --dist loadfile --no-loadscope-reorder
IN_PARALLEL = -n $(JOBS) $(BY_FILE)
# Tests with these marks run side by side. The others depend on timing, and run one at a time.
LIGHT := unit or property
TOGETHER := $(LIGHT) or virtual or patient

test: install-test
	$(PYTEST) --suite short --hypothesis-profile=quick $(IN_PARALLEL)

FAIL_IF_ANY_DID = test -z "$$failed" || { echo "These parts of $@ failed:$$failed" >&2; exit 1; }

test-long: CHOICE := --suite long --hypothesis-profile=quick
test-long: setup
	@failed=; \
	$(PYTEST) $(CHOICE) -m "not ($(TOGETHER))" || failed="$$failed serial"; \
	$(PYTEST) $(CHOICE) -m "$(TOGETHER)" $(IN_PARALLEL) || failed="$$failed parallel"; \
	$(FAIL_IF_ANY_DID)

# The slow serial tests wait for half of their time, so the light tests get half the cores meanwhile.
test-slow: CHOICE := --suite slow
test-all: lint
test-slow test-all: setup
	@failed=; log=$$(mktemp); \
	$(PYTEST) $(CHOICE) -m "$(LIGHT)" -n $$(($(JOBS) / 2)) $(BY_FILE) >"$$log" 2>&1 & light=$$!; \
	finish_light() { wait $$light || failed="$$failed light"; cat "$$log"; rm "$$log"; }; \
	test $(JOBS) -gt 1 || finish_light; \
	$(PYTEST) $(CHOICE) -m "not ($(TOGETHER))" || failed="$$failed serial"; \
	$(PYTEST) $(CHOICE) -m "($(TOGETHER)) and not ($(LIGHT))" $(IN_PARALLEL) \
		|| failed="$$failed parallel"; \
	test $(JOBS) -le 1 || finish_light; \
	$(FAIL_IF_ANY_DID)

# The random tests, with more cases and new seeds. Each test's name has its seed.
TEST_DRAWS ?= 10

test-deep: setup
	@export TEST_DRAWS=$(TEST_DRAWS) TEST_SEED=$${TEST_SEED:-$$(date +%s)}; \
	echo "To repeat this run: make test-deep TEST_DRAWS=$$TEST_DRAWS TEST_SEED=$$TEST_SEED"; \
	$(PYTEST) -m "property or (drawn and ($(TOGETHER)))" --hypothesis-seed=$$TEST_SEED -n $(JOBS)

# What the other suites run on emulated GPUs, on those of this machine; without any it is skipped.
test-gpu: setup
	TEST_GPUS=real $(BIN)/python -m pytest -rs tests/gpu

# What CI runs, at the newest versions that pyproject.toml allows: what `pip install` gives today.
NEWEST ?= build/newest
NEWEST_TARGETS ?= test lint test-long test-stacks

test-newest:
	rm -f $(NEWEST)/.installed-*
	$(MAKE) install-dev VENV=$(NEWEST) CONSTRAINTS= UPGRADE='--upgrade --upgrade-strategy eager'
	$(NEWEST)/bin/python -m pip list | grep -E '^(torch|lightning|transformers) '
	$(MAKE) --keep-going $(NEWEST_TARGETS) VENV=$(NEWEST) CONSTRAINTS=

# The table of docs/stacks.md. torchtitan needs a newer torch and an older datasets than .venv has.
STACKS ?= build/stacks

test-stacks:
	$(MAKE) environment VENV=$(STACKS)
	$(STACKS)/bin/python -m pip install --quiet --no-compile --editable '.[test,datasets]' \
		'torch>=2.16' 'torchtitan==0.4.*' torchao bitsandbytes deepspeed 'lm-eval[hf]'
	OMP_NUM_THREADS=1 $(STACKS)/bin/python -m pytest -rs tests/stacks

# Aim has no build for a Python above 3.12, so its tests have an environment of their own.
WITH_AIM ?= build/aim
LOWEST_PYTHON ?= python3.12

test-aim:
	$(MAKE) install-dev VENV=$(WITH_AIM) PYTHON=$(LOWEST_PYTHON)
	OMP_NUM_THREADS=1 $(WITH_AIM)/bin/python -m pytest -m aim

# Aim allows no filelock 4, so that package gets no pin.
constraints:
	versions=$$($(NEWEST)/bin/python -m pip freeze --all --exclude-editable) && \
	printf '# %s\n%s\n' 'The tested versions. To renew them: make test-newest constraints' \
		"$$versions" | sed 's/+.*//; /^filelock==/d' > constraints.txt

# The quick tests of the library and the tasks at the lowest versions that they allow.
FLOORS ?= build/floors
LOWEST = $$($(FLOORS)/bin/python scripts/lowest_versions.py)
LIBRARY := tests/conformance tests/algorithm tests/learner tests/syncer \
	--ignore tests/learner/state/test_state_libraries.py \
	$(foreach name,algorithm inner learner loop own readme report sharding strategy syncer trainer, \
	$(wildcard tests/unit/test_$(name)*.py tests/integration/test_$(name)*.py))
TASKS := $(wildcard tests/tasks tests/gpu/test_older_and_newer_torch.py) \
	$(foreach name,text vision, \
	$(wildcard tests/unit/test_$(name)*.py))
NEEDS_DATASETS := tests/learner/data/test_splits.py::test_only_another_split_leaks
FLOORS_INSTALL = $(FLOORS)/bin/python -m pip install --quiet --no-compile $(LOWEST)
FLOORS_PYTEST := OMP_NUM_THREADS=1 $(FLOORS)/bin/python -m pytest --hypothesis-profile=quick -m "not slow and not aim"

# The newest transformers would bring the package `kernels`, beside which version 5.0 loads no model.
# Lightning's CLI calls a method that jsonargparse 5 has removed.
# The newest pyarrow does not load beside NumPy 1, and does not tell pip so.
$(FLOORS)/.installed: pyproject.toml
	$(MAKE) environment VENV=$(FLOORS) PYTHON=$(LOWEST_PYTHON)
	$(FLOORS_INSTALL) --editable '.[test,sweep]' transformers==5.0.0 \
		'jsonargparse[signatures]<5' tensorboard pyarrow==21.0.0
	touch $@

# The library is tested with transformers 4 and without datasets. The tasks need transformers 5.
test-floors: $(FLOORS)/.installed
	$(FLOORS)/bin/python -m pip uninstall --quiet --yes datasets
	$(FLOORS_INSTALL) transformers==4.57.1
	$(FLOORS_PYTEST) $(LIBRARY) --deselect $(NEEDS_DATASETS)
	$(FLOORS_INSTALL) transformers==5.0.0 datasets==4.7.0 botocore
	$(FLOORS_PYTEST) $(TASKS) $(NEEDS_DATASETS)

# --- Installing ---

# Everything, and compiled: a test that depends on timing must not wait for a first import. Some
# packages have files for other Pythons, which do not compile.
setup: install-dev
	@echo "Compiling the installed modules."
	@$(BIN)/python -W ignore -m compileall -qq -j 0 $(VENV)/lib || true

PIP_INSTALL = $(BIN)/python -m pip install --disable-pip-version-check --no-compile \
	$(addprefix --constraint ,$(CONSTRAINTS)) $(UPGRADE)
IS_INSTALLED := from importlib.util import find_spec; \
	exit(not all(map(find_spec, ["dd_lightning", "lightning", "torch"])))

# `install-EXTRAS`. Its stamp says for which folder and requirements they were installed.
# pip shows a progress bar while it unpacks from version 25.1 on.
install-%: environment
	@set -e; wanted=$$(pwd -P | cat - pyproject.toml $(CONSTRAINTS) | cksum); \
	if ! $(BIN)/python -I -c '$(IS_INSTALLED)'; then rm -f $(VENV)/.installed-*; fi; \
	if grep -qsx "$$wanted" $(VENV)/.installed-$* $(VENV)/.installed-dev; then exit; fi; \
	echo "Installing dd-lightning[$*] into $(VENV). PyTorch alone is 3 GB to download, once."; \
	$(PIP_INSTALL) --quiet 'pip>=25.1'; \
	$(PIP_INSTALL) --editable '.[$*]'; \
	echo "$$wanted" > $(VENV)/.installed-$*

PYTHONS := $(if $(PYTHON),"$(PYTHON)",python$(file <.python-version) python3 \
	python3.15 python3.13 python3.12 python)
FITS := import sys; assert sys.version_info >= (3, 12)
HAS_PIP = $(BIN)/python -m pip --version

# Keep an environment that works, unless PYTHON names another version. Otherwise make a new one.
environment:
	@refuse() { echo "$$@" >&2; exit 1; }; \
	test "$$(uname -s)" = Linux || refuse "dd_lightning needs Linux, and this is $$(uname -s):" \
		"use a Linux machine or container, or WSL 2 on Windows."; \
	if $(BIN)/python -c '$(FITS)' 2>/dev/null \
		&& { $(HAS_PIP) || { $(BIN)/python -m ensurepip && $(HAS_PIP); }; } >/dev/null 2>&1 \
		$(if $(PYTHON),&& test "$$($(BIN)/python -V)" = "$$("$(PYTHON)" -V 2>&1)"); then exit; fi; \
	for python in $(PYTHONS) ""; do \
		"$$python" -c '$(FITS); import ensurepip' 2>/dev/null && break; \
	done; \
	test -n "$$python" || refuse "Found no Python 3.12 or newer with its venv module among:" \
		$(PYTHONS)". Install one (Debian, Ubuntu: python3.X-venv), or give make PYTHON=ITS_PATH."; \
	test $(VENV) = .venv -o -f $(VENV)/pyvenv.cfg -o -z "$$(ls -A $(VENV) 2>/dev/null)" || \
		refuse "$(VENV) holds something other than a virtual environment: name another folder."; \
	echo "Making a new $(VENV) with $$("$$python" -V)."; \
	"$$python" -m venv --clear $(VENV)

clean:
	rm -rf build dist *.egg-info .pytest_cache .ruff_cache .mypy_cache .hypothesis
	find . -name __pycache__ -not -path './.venv/*' -prune -exec rm -rf {} +
