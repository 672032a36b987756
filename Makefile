# Everything runs from a clone with nothing but Python 3.14 or 3.15 and make: the first target
# that needs them installs the pinned dependencies into .venv, in this folder.
#
#   make demo     2,000 groups on three hosts, one of which is killed; compiles nothing (ARGS="--groups 500")
#   make demo-full  the store, compiled: hosts join, die and leave; needs RocksDB       (ARGS="--groups 500")
#   make build    compiles what was edited; test and bench do so too           (CONTRIBUTING.md)
#   make test     the quick tier of tests                  (ARGS=tests/raft, JOBS=0: one by one)
#   make presubmit  about ten minutes of checks and tests, before each submission
#   make test-all every test: make test, then make test-long                   (tests/README.md)
#   make test-stressed  the tests on the real clock, beside busy loops and with pauses
#   make check    style, types, and who may import whom
#   make model    the models of the protocols, if there is Java                (ARGS=--long)
#   make nemesis  real hosts under faults, with a history check                (ARGS="--seconds 1800")
#   make bench    the load tester                                              (ARGS="--mode read --json")
#   make figures  records bench/README.md's tables in bench/results             (ARGS="--quick")
#   make plots    the plots and tables of bench/README.md and the figures of README.md, from those results
#   make docs     the documentation as a site, in build/site: open index.html
#   make clean    removes what was built, .venv included

# The newest Python that has RocksDB, which the store's demo and many tests need.
PYTHON_VERSION := $(shell cat .python-version)
# $(call IF_RUNS,command) is that command, or nothing.
IF_RUNS = $(shell $(1) -V >/dev/null 2>&1 && echo $(1))
# pyenv's shims obey .python-version, and run no other Python here unless PYENV_VERSION names it.
PYTHON ?= $(or $(call IF_RUNS,python$(PYTHON_VERSION)),$(call IF_RUNS,env PYENV_VERSION=3.15 python3.15),python3)
ARGS ?=
# Workers for tests that keep a processor busy, and for those that mostly wait.
JOBS ?= logical --maxprocesses 8
TIMING_JOBS ?= $(if $(filter 0 1,$(JOBS)),$(JOBS),5)
# A marker expression: tests to leave out.
WITHOUT ?=
BIN := .venv/bin
RUNTIME_STAMP := .venv/.installed-runtime
STAMP := .venv/.installed
BENCH_STAMP := .venv/.installed-bench
DOCS_STAMP := .venv/.installed-docs
PIP := $(BIN)/python -m pip --disable-pip-version-check -qq install --no-compile -c constraints.txt
IS_COMPILED := $(BIN)/python -c 'from multiraft.compiled import COMPILED; exit(not COMPILED)' 2>/dev/null
HAS_ROCKSDB := $(BIN)/python -c 'import rocksdict' 2>/dev/null
# Compiling is left to `build`, as pip would hide its progress. What was compiled comes back from the cache.
INSTALL := MULTIRAFT_BUILD=$$($(IS_COMPILED) || echo python) $(PIP) --no-build-isolation -e

# Some images forbid Python to keep what it compiled: each of the hundreds of processes that tests start would do it anew.
export PYTHONDONTWRITEBYTECODE :=

.PHONY: build demo demo-full test test-long test-busy test-timing test-plain test-all
.PHONY: presubmit costs test-mutants test-stressed check model nemesis bench figures plots docs clean
.DEFAULT_GOAL := demo

build: $(STAMP)
	@$(IS_COMPILED) || [ "$$MULTIRAFT_BUILD" = python ] || $(BIN)/python setup.py -q build_ext --inplace

demo: $(RUNTIME_STAMP) $(if $(filter compiled,$(MULTIRAFT_BUILD)),build)
	$(BIN)/multiraft demo --engine $(ARGS)
	@echo
	@echo "Next, after compiling for about four minutes:"
	@echo '  make bench ARGS="--groups 5000 --rate 500"   a load test of thousands of groups'
	@echo "  make demo-full                               the key-value store grows and heals; needs Python $(PYTHON_VERSION)"

# Without RocksDB the demo refuses, so nobody should wait for the compiler first.
demo-full: $(RUNTIME_STAMP)
	@if $(HAS_ROCKSDB); then $(MAKE) --no-print-directory build; fi
	$(BIN)/multiraft demo $(ARGS)

# $(call RUN,workers,markers). tests/README.md explains the markers.
RUN = $(BIN)/python -m pytest --dist worksteal -n $(1) -m "($(2))$(if $(WITHOUT), and not ($(WITHOUT)))" $(ARGS); codes=$$codes$$?
QUICK = $(call RUN,$(JOBS),not full)
BUSY = $(call RUN,$(JOBS),full and not timing and not plain)
TIMING = $(call RUN,$(TIMING_JOBS),full and timing and not plain)
PLAIN = MULTIRAFT_BUILD=python $(call RUN,$(JOBS),plain or both)
STRESSED = $(BIN)/python -m tests.stressed $(call RUN,$(TIMING_JOBS),timing and not plain)
# Status 5 means that ARGS selected nothing in one of the runs.
VERDICT = case $$codes in *[!0$(if $(ARGS),5)]*) exit 1 ;; *0*) ;; *) echo "No test of this tier was selected. make test-all has all tiers." >&2; exit 1 ;; esac

test: build
	codes=; $(QUICK); $(VERDICT)

test-long: build
	codes=; $(BUSY); $(TIMING); $(PLAIN); $(VERDICT)

test-busy: build
	codes=; $(BUSY); $(VERDICT)

test-timing: build
	codes=; $(TIMING); $(VERDICT)

test-plain: build
	codes=; $(PLAIN); $(VERDICT)

test-all: build
	codes=; $(QUICK); $(BUSY); $(TIMING); $(PLAIN); $(VERDICT)

test-mutants: build
	codes=; MULTIRAFT_BUILD=python $(call RUN,$(JOBS),mutants); $(VERDICT)

test-stressed: build
	codes=; $(STRESSED); $(VERDICT)

VIRTUAL := not (timing or release or mutants or build_script)
SIMULATORS := "" --clusters --store --database --lost-disk --calls --tenants
# On real hosts: the public surface and the data of all releases, a rolling upgrade, and a kill.
PROMISES := $(addprefix tests/formats/test_,releases.py database.py served.py sql.py rolling.py) tests/processes/test_kill.py

presubmit: check docs build
	codes=; $(call RUN,$(JOBS),not full or ($(VIRTUAL) and not (costly or plain))); \
		MULTIRAFT_BUILD=python $(call RUN,$(JOBS),plain and $(VIRTUAL) and not costly); $(VERDICT)
	for each in $(SIMULATORS); do $(BIN)/python -m tests.sim $$each --seeds 4 || exit; done
	for each in $(SIMULATORS); do $(BIN)/python -m tests.sim $$each --seeds 2 --first 10000000 || exit; done
	$(MAKE) test-timing WITHOUT=release ARGS="$(PROMISES)"

costs: ARGS = --costs-file build/costs.tsv
costs: build
	mkdir -p build && rm -f build/costs.tsv
	codes=; $(call RUN,$(JOBS),$(VIRTUAL) and not plain); $(VERDICT)
	awk -F'\t' '$$1 > 2 {print $$3}' build/costs.tsv | LC_ALL=C sort >tests/costly.txt

check: $(STAMP)
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .
	$(BIN)/mypy
	$(BIN)/lint-imports --no-logo
	$(BIN)/lint-imports --no-logo --no-cache --config .ci/imports.toml
	$(BIN)/python -m pytest -q tests/test_layout.py tests/test_structure.py -k "loads_no_host or upper_layers"

model: $(STAMP)
	$(BIN)/python -m tests.spec $(ARGS)

nemesis: build
	$(BIN)/python -m tests.nemesis $(ARGS)

bench: build
	$(BIN)/multiraft bench $(ARGS)

figures: $(BENCH_STAMP) build
	$(BIN)/python bench/figures.py $(ARGS)

plots: $(BENCH_STAMP)
	$(BIN)/python bench/plots.py

docs: $(DOCS_STAMP)
	@NO_MKDOCS_2_WARNING=1 $(BIN)/mkdocs build --strict
	@echo "open build/site/index.html"

clean:
	rm -rf .venv multiraft/_binaries build dist *.egg-info .pytest_cache .mypy_cache .ruff_cache .hypothesis .import_linter_cache
	find . -name __pycache__ -type d -prune -exec rm -rf {} +

# setuptools and Cython go in first and the build is not isolated, because a constraints file does not
# reach into the environment that an isolated build makes for itself.
$(RUNTIME_STAMP): pyproject.toml constraints.txt .python-version
	@$(PYTHON) -c 'import sys; sys.exit(sys.version_info < (3, 14))' || { \
		echo "multiraft needs Python 3.14 or newer, and '$(PYTHON)' is not: $$($(PYTHON) --version 2>&1)." >&2; \
		echo "Name another one:  make PYTHON=/path/to/python3.14 $(MAKECMDGOALS)" >&2; exit 1; }
	@echo "Installing the pinned dependencies into .venv ..."
	@$(PYTHON) -m venv --clear .venv || { \
		echo "'$(PYTHON) -m venv' failed; on Debian and Ubuntu it is in the package python3-venv." >&2; exit 1; }
	@$(PIP) setuptools cython
	@$(INSTALL) .
	@$(HAS_ROCKSDB) || echo "$$($(BIN)/python -V) has no RocksDB, which only the built-in database and store need." \
		"For those:  make clean; make PYTHON=/path/to/python$(PYTHON_VERSION)" >&2
	@touch $@

$(STAMP): $(RUNTIME_STAMP)
	@echo "Installing the tools for tests ..."
	@$(INSTALL) '.[test]'
	@touch $@

# What only the benchmarks need: a plotting library, and the systems to compare with.
$(BENCH_STAMP): $(STAMP)
	@$(INSTALL) '.[test,bench]'
	@touch $@

# What makes a site of docs/.
$(DOCS_STAMP): $(STAMP)
	@$(INSTALL) '.[test,docs]'
	@touch $@
