# Everything runs from a clone with nothing but Python 3.11 (or newer) and make: the first target
# that needs them installs the pinned dependencies into .venv, in this folder.
#
#   make demo     a cluster that runs itself: hosts join, die and leave          (ARGS="--groups 500")
#   make build    compiles what was edited; demo, test and bench do so too      (CONTRIBUTING.md)
#   make test     the quick tier of tests                  (ARGS=tests/raft, JOBS=0: one by one)
#   make test-all every test: make test, then make test-long
#                 (test-long is test-busy, which is CPU-bound, and test-timing, on the real clock)
#   make check    style, types, and who may import whom
#   make model    the models of the protocols, if there is Java                (ARGS=--long)
#   make nemesis  real hosts under faults, with a history check                (ARGS="--seconds 1800")
#   make bench    the load tester                                              (ARGS="--mode read --json")
#   make figures  records bench/README.md's tables in bench/results             (ARGS="--quick")
#   make plots    the plots and tables of bench/README.md and the figures of README.md, from those results
#   make docs     the documentation as a site, in build/site: open index.html
#   make clean    removes what was built, .venv included

# Distributions build Python with profiles, version managers such as pyenv without them: all that runs takes a
# sixth longer. So unless one is named, theirs is taken where `python3` is another, if it has its C headers.
PYTHON ?= $(shell \
  python3 -c 'import sysconfig as s, sys; sys.exit("--enable-optimizations" not in s.get_config_var("CONFIG_ARGS"))' 2>/dev/null \
  || ! /usr/bin/python3 -c 'import ensurepip, os, sys, sysconfig as s; os.stat(s.get_path("include") + "/Python.h"); sys.exit(sys.version_info < (3, 11))' 2>/dev/null \
  && echo python3 || echo /usr/bin/python3)
ARGS ?=
JOBS ?= 3
TIMING_JOBS ?= $(or $(filter 0 1,$(JOBS)),3)
BIN := .venv/bin
STAMP := .venv/.installed
BENCH_STAMP := .venv/.installed-bench
DOCS_STAMP := .venv/.installed-docs
PYTEST := $(BIN)/python -m pytest --dist worksteal
PIP := $(BIN)/python -m pip --disable-pip-version-check -qq

# Some images forbid Python to keep what it compiled: each of the hundreds of processes that tests start would do it anew.
export PYTHONDONTWRITEBYTECODE :=

.PHONY: build demo test test-long test-busy test-timing test-all check model nemesis bench figures plots docs clean
.DEFAULT_GOAL := demo

build: $(STAMP)
	@$(BIN)/python -c 'from multiraft.compiled import COMPILED; exit(not COMPILED)' 2>/dev/null \
		|| [ "$$MULTIRAFT_BUILD" = python ] || $(BIN)/python setup.py -q build_ext --inplace

demo: build
	$(BIN)/multiraft demo $(ARGS)

# Tests marked `plain` patch modules or count their calls, so they run as pure Python.
# Status 5 means that ARGS selected nothing in one of the runs.
VERDICT = case $$codes in *[!0$(if $(ARGS),5)]*) exit 1 ;; *0*) ;; *) exit 1 ;; esac

QUICK = $(PYTEST) -n $(JOBS) -m "not full and not plain" $(ARGS); codes=$$codes$$?; \
	MULTIRAFT_BUILD=python $(PYTEST) -n $(JOBS) -m "not full and plain" $(ARGS); codes=$$codes$$?

# Long tests on the real clock run apart from the CPU-bound ones, so that their hosts do not starve.
# The pure Python build also repeats the fast tests and the smoke tests.
REPEATED = not plain and (smoke or not (slow or full))
LONG_ON = $(PYTEST) -n $(2) -m "$(1) and full and not plain" $(ARGS); codes=$$codes$$?; \
	MULTIRAFT_BUILD=python $(PYTEST) -n $(2) -m "$(1) and full and plain$(3)" $(ARGS); codes=$$codes$$?
BUSY = $(call LONG_ON,not timing,$(JOBS), or $(REPEATED))
TIMING = $(call LONG_ON,timing,$(TIMING_JOBS))

test: build
	codes=; $(QUICK); $(VERDICT)

test-long: build
	codes=; $(BUSY); $(TIMING); $(VERDICT)

test-busy: build
	codes=; $(BUSY); $(VERDICT)

test-timing: build
	codes=; $(TIMING); $(VERDICT)

test-all: build
	codes=; $(QUICK); $(BUSY); $(TIMING); $(VERDICT)

check: $(STAMP)
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .
	$(BIN)/mypy
	$(BIN)/lint-imports --no-logo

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
$(STAMP): pyproject.toml constraints.txt
	@$(PYTHON) -c 'import sys; sys.exit(sys.version_info < (3, 11))' || { \
		echo "multiraft needs Python 3.11 or newer, and '$(PYTHON)' is not: $$($(PYTHON) --version 2>&1)." >&2; \
		echo "Name another one:  make PYTHON=/path/to/python3.12 $(MAKECMDGOALS)" >&2; exit 1; }
	@echo "Installing the pinned dependencies into .venv and compiling, about three minutes ..."
	@$(PYTHON) -m venv --clear .venv || { \
		echo "'$(PYTHON) -m venv' failed; on Debian and Ubuntu it is in the package python3-venv." >&2; exit 1; }
	@$(PIP) install -c constraints.txt setuptools cython
	@$(PIP) install -c constraints.txt --no-build-isolation -e '.[test]'
	@touch $@

# What only the benchmarks need: a plotting library, and the systems to compare with.
$(BENCH_STAMP): $(STAMP)
	@$(PIP) install -c constraints.txt --no-build-isolation -e '.[test,bench]'
	@touch $@

# What makes a site of docs/.
$(DOCS_STAMP): $(STAMP)
	@$(PIP) install -c constraints.txt --no-build-isolation -e '.[test,docs]'
	@touch $@
