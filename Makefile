# `make` lists the targets. They need Debian 12 or later, or Ubuntu 24.04 or later.

# The version of .python-version if this machine has it, and otherwise the one of python.lock, which is then fetched.
# Its real path, because the tests run it as other users, who may not be able to follow a link in a home folder.
FIND_PYTHON := python$(file < .python-version) -c 'import ensurepip, os, sys; print(os.path.realpath(sys.executable))'
FETCHED_PYTHON := .tools/python/bin/python
ifndef PYTHON
PYTHON := $(shell $(FIND_PYTHON) 2>/dev/null || echo $(FETCHED_PYTHON))
endif
PYTHON_TO_FETCH := $(filter $(FETCHED_PYTHON),$(PYTHON))
PREFIX ?= /usr/local
# Only the command line names a trial. Some systems have NAME in the environment.
NAME =

VENV := .venv
BIN := $(VENV)/bin
SETUP := $(VENV)/.installed
SYSTEM := .tools/.installed
PACKAGES := ca-certificates python3-venv busybox-static curl netbase nftables libnftables1 iproute2 procps tini e2fsprogs uidmap slirp4netns
TEST_PACKAGES := bindfs dropbear-bin locales openssh-client strace xfsprogs xz-utils
# Without bytecode, every worker and every helper process would compile the tests again.
PYTEST := env -u PYTHONDONTWRITEBYTECODE $(BIN)/python -m pytest --dist loadfile $(PYTEST_FLAGS)
# More workers than the two processors that the times below assume, because tests with real engines often wait.
WORKERS ?= 4

.PHONY: help demo install uninstall package setup tools core-tools collect check quick test test-all trial bench docs clean

help:
	@sed -n 's/^\([a-z-]*\):.*## /\1:/p' Makefile | awk -F: '{ printf "make %-10s %s\n", $$1, $$2 }'

demo: setup ## Explain a failure, take back an update and a removal, and survive kill -9 (root)
	@scripts/fetch-tools.sh clients >/dev/null
	@$(BIN)/python scripts/demo.py

install: setup ## Install Ishmael as a service (root)
	$(BIN)/python -m scripts.package install --prefix $(PREFIX) --destdir "$(DESTDIR)"

uninstall: setup ## Remove that installation (root)
	$(BIN)/python -m scripts.package uninstall --prefix $(PREFIX) --destdir "$(DESTDIR)"

# FOR_ARCHITECTURE is that of the host that a package is for, if it is not this machine's.
package: setup ## Build a Debian package and a wheel in dist/
	$(BIN)/python -m scripts.package deb $(FOR_ARCHITECTURE:%=--architecture %)

setup: $(SYSTEM) $(SETUP) $(VENV)/.compiled ## Install Debian packages, and Python packages into .venv

check: setup ## Check style, types and imports
	$(BIN)/ruff check engine replay tests scripts benchmarks
	$(BIN)/ruff format --check --quiet engine replay tests scripts benchmarks
	$(BIN)/mypy
	$(BIN)/lint-imports

quick: setup ## Run the unit tests that need no root (2 to 4 minutes)
	$(PYTEST) -n auto -m "not root and not slow" tests/unit

test: setup ## Run the unit tests, the test of each promise, and some of each feature (root, 6 minutes)
	@$(MAKE) --no-print-directory --jobs --output-sync core-tools collect
	ISHMAEL_SHORT=1 $(PYTEST) -n $(WORKERS) --durations-file=tests/output/durations.tsv

test-all: setup ## Run the checks and all tests (root, 30 to 50 minutes)
	@$(MAKE) --no-print-directory --jobs --output-sync tools check collect
	$(PYTEST) -n $(WORKERS) --durations-file=tests/output/durations-all.tsv

trial: $(if $(NAME),setup,$(PYTHON_TO_FETCH)) ## List the long trials, or run one with NAME=crash MINUTES=30
	@$(PYTHON) -m scripts.trial $(NAME)

bench: setup tools ## Measure Ishmael beside dockerd and podman (root, 40 minutes)
	$(BIN)/python -m benchmarks.comparison $(BENCH)

docs: setup ## Generate the reference, and build the site in build/site
	$(BIN)/python -m scripts.reference.actions
	$(BIN)/python -m scripts.reference.address
	$(BIN)/python -m scripts.reference.commands
	$(BIN)/python -m scripts.reference.differences
	$(BIN)/python -m scripts.reference.events
	$(BIN)/python -m scripts.reference.lifecycles
	$(BIN)/python -m scripts.reference.trial_results
	$(BIN)/python -m scripts.reference.config > docs/reference/config.md
	NO_MKDOCS_2_WARNING=1 $(BIN)/mkdocs build --strict

clean: ## Delete what the other targets have put into this folder
	rm -rf $(VENV) .venv-lowest .tools build dist *.egg-info .mypy_cache .ruff_cache .pytest_cache

# -- Steps of the targets above ----------------------------------------------------------------------------------------

# Where Python may not write bytecode (PYTHONDONTWRITEBYTECODE, another user), every start would take twice as long.
$(VENV)/.compiled: $(SETUP) $(shell find engine replay -name '*.py')
	@$(BIN)/python -m compileall -q engine replay
	@touch $@

# Compiles the tests while the programs are fetched. Otherwise every worker would compile them at the same time.
# The run itself reports any error.
collect: setup
	@$(PYTEST) --collect-only >/dev/null || true

# Debian packages for the engine, for the first container, and for the tests with a full disk.
$(SYSTEM): Makefile
	@echo "Debian packages: $(PACKAGES)"
	@mkdir -p .tools
	@scripts/install-packages.sh $(PACKAGES)
	@touch $@

# The distribution's Python runs the script that fetches it, with the one library that the script needs.
$(FETCHED_PYTHON): python.lock | $(SYSTEM)
	@echo "Python $(file < .python-version), into .tools/python"
	@/usr/bin/python3 -m venv --clear .tools/bootstrap
	@sed -n '/^py-rattler==/,/[^\\]$$/p' requirements.lock >.tools/bootstrap/requirements.lock
	@.tools/bootstrap/bin/pip install -qq --disable-pip-version-check --require-hashes -r .tools/bootstrap/requirements.lock
	@rm -rf .tools/python
	@.tools/bootstrap/bin/python -m scripts.package.interpreter fetch .tools/python
	@rm -rf .tools/bootstrap
	@touch $@

# With -qq pip prints only errors. Its warnings are about the machine's settings and do not help a new user.
# The mode `compat` only adds this folder to the path; the other one installs an import hook.
$(SETUP): requirements.lock pyproject.toml .python-version $(PYTHON_TO_FETCH) | $(SYSTEM)
	@echo "Python packages, into $(VENV) (half a minute)"
	@$(PYTHON) -m venv --clear $(VENV)
	@$(BIN)/pip install -qq --disable-pip-version-check --require-hashes -r requirements.lock
	@$(BIN)/pip install -qq --disable-pip-version-check --no-deps --no-build-isolation --editable . \
	  --config-settings editable_mode=compat
	@touch $@

core-tools: $(SYSTEM)
	scripts/install-packages.sh xz-utils
	scripts/fetch-tools.sh core

# Programs for all tests. Packages that would start services are not installed but fetched. Ubuntu has chromium only as a
# snap, which would bring snapd.
tools: $(SYSTEM) setup
	scripts/install-packages.sh $(TEST_PACKAGES)
	! grep -qx ID=ubuntu /etc/os-release && scripts/install-packages.sh chromium \
	  || echo "no chromium: the tests that look at reports will be skipped" >&2
	scripts/fetch-tools.sh
