# Ishmael: set-up, first container, tests. Needs root on Debian 12 or later, or Ubuntu 24.04 or later.
# The distribution's own interpreter, which PACKAGES installs: it is built with profiles, and 1.5 times as fast as
# others.
PYTHON ?= /usr/bin/python3
VENV := .venv
BIN := $(VENV)/bin
# Without bytecode, every worker and every helper process would compile the tests again.
PYTEST := env -u PYTHONDONTWRITEBYTECODE $(BIN)/python -m pytest
SETUP := $(VENV)/.installed
SYSTEM := .tools/.installed
RUNNER := engine/drivers/linux/supervisor/runner/runner
PACKAGES := python3-venv busybox-static netbase nftables libnftables1 iproute2 procps tini e2fsprogs uidmap slirp4netns

.PHONY: real-builds demo test serve check docs clean setup bench crash crash-matrix simulate simulate-raft simulate-swarm simulate-services simulate-trouble stack stack-update crash-swarm guest hunt

demo: setup
	@$(BIN)/python scripts/demo.py

# Three workers for two processors, because tests with real engines often wait.
test: setup tools check
	$(PYTEST) -n 3 --dist loadfile

# The suite with larger samples of seeds and kills, and with the tests that have the mark `long` (tests/README.md).
.PHONY: test-long
test-long: setup tools
	ISHMAEL_LONG=1 $(PYTEST) -n 3 --dist loadfile $(TESTS)

# The suite with the oldest libraries that pyproject.toml allows. To run a part: make test-lowest TESTS=tests/unit/api.
LOWEST := .venv-lowest
.PHONY: test-lowest
test-lowest: setup tools
	$(PYTHON) -m venv --clear $(LOWEST)
	$(BIN)/python -m scripts.lowest > $(LOWEST)/constraints.txt
	$(LOWEST)/bin/pip install -qq --constraint $(LOWEST)/constraints.txt --editable '.[aws,gcp,sigstore,dev]' \
	  --config-settings editable_mode=compat
	$(LOWEST)/bin/python -m pytest -n 3 --dist loadfile $(TESTS)

# The tests of the CLI, Compose and buildx with the `docker`, `docker-compose` and `docker-buildx` on PATH, in place of the
# distribution's older ones. conda-forge has current ones: docker-cli, docker-compose and docker-buildx.
CLIENT_TESTS := tests/e2e/builder tests/e2e/api/test_compose.py $(wildcard tests/e2e/*/test_cli.py)
.PHONY: test-newest-clients
test-newest-clients: setup tools
	ISHMAEL_CLIENTS_ON_PATH=1 $(BIN)/python -m pytest -n 3 --dist loadfile $(CLIENT_TESTS)

# The unit tests that need no root and little time.
.PHONY: quick
quick: setup
	$(PYTEST) -n auto --dist loadfile -m "not root and not slow" tests/unit

# Long crash tests: 50 kills at random moments, 100 kills during transfers of images, 200 networks with 500 endpoints,
# 6 deaths of each operation, and pulls over 200 faulty networks. The suite uses 3, 2, 6, 1 and 4. Then the kills again
# without the runner.
crash: export ISHMAEL_LONG = 1
crash: setup tools
	ISHMAEL_CRASHES=50 ISHMAEL_IMAGE_CRASHES=100 ISHMAEL_NETWORKS=200 ISHMAEL_CRASH_SAMPLE=6 \
	  $(BIN)/python -m pytest tests/crash -s
	ISHMAEL_FAULT_SEEDS=200 $(BIN)/python -m pytest tests/unit/operations/image/test_faulty_networks.py
	ISHMAEL_RUNNER=off $(BIN)/python -m pytest tests/crash

# All tests that start containers, as on a machine without a C compiler. `make test` does this only for the mark
# both_start_paths. With ISHMAEL_CRASH_MATRIX=full, the crash matrix is complete.
.PHONY: test-interpreter
test-interpreter: setup tools
	ISHMAEL_RUNNER=off $(BIN)/python -m pytest -n 3 --dist loadfile tests/linux tests/contracts tests/e2e tests/crash

# Coverage-guided fuzzers for the readers of foreign input (tests/README.md). One of them: make fuzz FUZZERS=tar.
FUZZERS ?= $(notdir $(wildcard tests/fuzz/corpus/*))
FUZZ_SECONDS ?= 60
.PHONY: fuzz
fuzz: setup
	$(BIN)/pip install -qq --disable-pip-version-check --require-hashes -r requirements-fuzz.lock
	for target in $(FUZZERS); do \
	  nice $(BIN)/python -m tests.fuzz $$target -max_total_time=$(FUZZ_SECONDS) || exit; \
	done

# Branch coverage of all processes, by package (tests/README.md). To run a part: make coverage TESTS=tests/linux/sandbox.
.PHONY: coverage
coverage: setup tools
	$(BIN)/python -m tests.coverage -n $(JOBS) --dist loadfile $(TESTS)

# Changes the rules, the planners, the log and Raft's core in 200 random places, and fails unless the fast tests catch
# 90 % of the changes (tests/README.md). Another sample: make mutants SEED=1. After new tests: make mutants SURVIVORS=1.
MUTANTS ?= 200
SEED ?= 0
.PHONY: mutants
mutants: setup
	$(BIN)/pip install -qq --disable-pip-version-check --no-deps --require-hashes -r requirements-mutants.lock
	nice $(BIN)/python -m tests.mutants --count $(MUTANTS) --seed $(SEED) --jobs $(JOBS) $(if $(SURVIVORS),--survivors) $(TESTS)

# cAdvisor and Nomad on a real engine. Needs micromamba, which installs them from conda-forge.
.PHONY: test-programs
test-programs: setup tools
	test -d .tools/programs || micromamba create -y -p .tools/programs -c conda-forge kubernetes-node=1.23.6 nomad
	ISHMAEL_PROGRAMS=$(CURDIR)/.tools/programs/bin \
	  unshare --pid --fork --mount-proc tini -- $(BIN)/python -m pytest tests/programs

# Traefik and Prometheus on a read-only socket. Needs root, and micromamba, which installs them from conda-forge.
.PHONY: test-sockets
test-sockets: setup tools
	test -d .tools/socket-clients || micromamba create -y -p .tools/socket-clients -c conda-forge traefik prometheus
	ISHMAEL_SOCKET_CLIENTS=$(CURDIR)/.tools/socket-clients/bin $(BIN)/python -m pytest tests/programs/test_socket_clients.py

# An orchestrator from PATH, on engines that are killed and upgraded under it (docs/guides/kubernetes.md and nomad.md).
# Needs root. FORMER is the source tree of the version to upgrade from; by default it is a copy of this one.
.PHONY: kubernetes nomad
kubernetes nomad: setup tools
	ISHMAEL_ORCHESTRATOR=$@ ISHMAEL_FORMER=$(FORMER) $(BIN)/python -m pytest -xsvv tests/programs/test_$@.py

# An upgrade under running containers, which keep the former supervisor. Needs root. FORMER is the source tree of a
# release, in which `make setup` need not have run.
.PHONY: upgrade
upgrade: setup tools
	@test -d "$(FORMER)/engine" || { echo "usage: make upgrade FORMER=SOURCE-TREE" >&2; exit 2; }
	ISHMAEL_FORMER=$(FORMER) $(BIN)/python -m pytest -xv tests/e2e/daemon/test_live_upgrade.py

# Recreates a Compose service 20 times under 20 requests a second from another host. The suite does it twice.
.PHONY: replacements
replacements: setup tools
	ISHMAEL_REPLACEMENTS=20 $(BIN)/python -m pytest -s --timeout 900 tests/e2e/network/test_held_ports.py -k compose

# Races that fast clients could win, with a thousand attempts each. The suite makes four.
.PHONY: races
races: setup tools
	ISHMAEL_TRIES=1000 $(BIN)/python -m pytest --timeout 7200 tests/e2e/api/test_response_consistency.py

# A hostile process inspects every process that enters its container: 10,000 execs on the fast path, as many by the fallback,
# and 1,000 with runc, with health probes, copies and starts in between; then 1,000 in the guest.
# The suite tries 40.
HUNT ?= 10000
hunt: setup tools
	ISHMAEL_WATCHED=$(HUNT) nice $(BIN)/python -m pytest --timeout 7200 tests/e2e/security/test_hostile_watchers.py -s -k enters
	ISHMAEL_WATCHED=1000 scripts/guest.sh "tests/e2e/security/test_hostile_watchers.py -s -k list-native"

# Whole engines in one process, by seed, on a simulated machine with faults. One takes a quarter of a second. Failed
# seeds are printed, and `python -m tests.simulation SEED` repeats one.
SEEDS ?= 10000
FIRST ?= 0
JOBS ?= $(shell nproc)
simulate: setup
	$(BIN)/python -m tests.simulation --first $(FIRST) --count $(SEEDS) --jobs $(JOBS)

# The same with `keep-free`, while images are pulled and the disk runs short. `make test` runs 3.
.PHONY: simulate-space full-disk
simulate-space: SEEDS = 1000
simulate-space: setup
	$(BIN)/python -m tests.simulation --space --first $(FIRST) --count $(SEEDS) --jobs $(JOBS)

# A container floods its output while 1,000 images are pulled and run, on a disk of 1 GB. Needs root; ten minutes.
full-disk: setup tools
	ISHMAEL_DISK_TRIAL=full $(BIN)/python -m pytest -s tests/e2e/disk/test_keep_free.py \
	  tests/e2e/undo/test_limits.py -k 'flood or container_gets'

# Clusters of consensus cores in one process, by seed. One takes 30 ms of CPU time; `make test` runs 200. Failed seeds
# are printed, and `python -m tests.unit.raft.simulation SEED` repeats one.
simulate-raft: SEEDS = 100000
simulate-raft: setup
	$(BIN)/python -m tests.unit.raft.simulation --first $(FIRST) --count $(SEEDS) --jobs $(JOBS)

# Swarms of whole engines in one process, by seed. One takes half a second; `make test` runs 10.
simulate-swarm: SEEDS = 5000
simulate-swarm: setup
	$(BIN)/python -m tests.simulation --swarm --first $(FIRST) --count $(SEEDS) --jobs $(JOBS)

# The same with services that are updated meanwhile. One takes a second or two; `make test` runs 4.
simulate-services: SEEDS = 1000
simulate-services: setup
	$(BIN)/python -m tests.simulation --services --first $(FIRST) --count $(SEEDS) --jobs $(JOBS)

# A swarm whose disks go back, whose addresses change and whose backup is restored. `make test` runs 3.
simulate-trouble: SEEDS = 2000
simulate-trouble: setup
	$(BIN)/python -m tests.simulation --trouble --first $(FIRST) --count $(SEEDS) --jobs $(JOBS)

# A shop with nginx, Redis and PostgreSQL on four real engines, which fail under load. Needs root and apt; three minutes.
stack: setup tools
	$(BIN)/python -m tests.crash.stack

# Undo, clones and a rollback of PostgreSQL under pgbench, on loop devices and rootless. Needs root and apt; five minutes.
# One of them: make recovery HOSTS=xfs.
.PHONY: recovery
recovery: setup tools
	scripts/install-packages.sh btrfs-progs
	$(BIN)/python -m tests.crash.recovery $(HOSTS)

# A power cut under a Compose project with PostgreSQL on a share that comes late. Needs root and apt; two minutes.
.PHONY: unattended
unattended: setup tools
	$(BIN)/python -m tests.crash.unattended

# Updates 60 services of 5 replicas at once on five real engines, while a client asks one of them. Needs root.
stack-update: setup tools
	$(BIN)/python -m tests.crash.stack_update

# Three and five real managers under load: 50 leaders killed, 10 partitions and a full disk for each. Then the faults
# that take too long for the suite. Needs root.
crash-swarm: export ISHMAEL_LONG = 1
crash-swarm: setup
	ISHMAEL_SWARM_KILLS=50 $(BIN)/python -m pytest -s --timeout 0 tests/crash/test_swarm_under_load.py
	$(BIN)/python -m pytest tests/e2e/swarm/test_swarm_recovery.py

# Every operation, every point, each process that can die: about 7,000 deaths, two hours on two processors. Updates
# docs/reliability.md.
crash-matrix: setup tools
	rm -f .crash-matrix.jsonl
	ISHMAEL_CRASH_MATRIX=full ISHMAEL_CRASH_TABLE=$(CURDIR)/.crash-matrix.jsonl \
	  $(BIN)/python -m pytest -n 3 --dist worksteal tests/crash/test_matrix.py
	$(BIN)/python -m tests.crash.points.table .crash-matrix.jsonl

# Tests that need a host with cgroup v2 and systemd. They run in a virtual machine (scripts/vm.py), whose image is built
# on first use. Some of them: make guest GUEST_TESTS="tests/e2e/network/test_macvlan.py tests/e2e/volume/test_quota.py".
GUEST_TESTS := tests/linux/sandbox/test_confinement.py tests/e2e/security/test_process_table.py \
  tests/e2e/container/test_fast_path_and_fallback.py tests/linux/supervisor/test_devices_bpf.py \
  tests/e2e/container/test_systemd_scopes.py tests/e2e/container/test_resources.py tests/e2e/container/test_usage.py \
  tests/contracts/test_runtime_lifecycle.py tests/e2e/security/test_security_options.py::test_apparmor_confines \
  tests/e2e/container/test_logging.py::test_the_journal_finds_a_containers_lines_by_its_name \
  tests/e2e/network/test_macvlan.py tests/e2e/volume/test_quota.py tests/contracts/network/test_overlays.py \
  tests/e2e/swarm/test_encrypted_overlay.py tests/e2e/security/test_own_ids.py \
  tests/e2e/daemon/test_startup.py::test_a_project_comes_up_after_a_power_cut_and_its_hung_process_is_replaced \
  tests/contracts/network/test_publishing.py::test_a_published_sctp_port_answers_another_host_and_a_sibling
guest: setup tools
	scripts/guest.sh $(GUEST_TESTS)

# Ishmael beside dockerd and podman (benchmarks/README.md): twelve minutes, as root. Options: make bench BENCH=--help.
bench: setup tools
	$(BIN)/python -m benchmarks.comparison $(BENCH)

# One engine under a mixed load with faults, with a quarter of one core (docs/reliability.md). Needs root. A run of an
# hour updates that page. A first look: make soak MINUTES=5.
MINUTES ?= 60
.PHONY: soak
soak: setup tools
	$(BIN)/python -m benchmarks.soak --minutes $(MINUTES)

check: setup
	$(BIN)/ruff check engine replay tests scripts benchmarks
	$(BIN)/ruff format --check --quiet engine replay tests scripts benchmarks
	$(BIN)/mypy
	$(BIN)/lint-imports

# See docs/getting-started/install.md.
# FOR_PYTHON: the Python of the release that a package is for, if it is not this machine's.
PREFIX ?= /usr/local
.PHONY: install uninstall package guest-package
install uninstall: setup
	$(BIN)/python -m scripts.package $@ --prefix $(PREFIX) --destdir "$(DESTDIR)"

package: setup
	$(BIN)/python -m scripts.package deb --python "$(FOR_PYTHON)"

# Keeps a data root of this version for the tests of upgrades (docs/internals/releasing.md).
.PHONY: release-root
release-root: setup tools
	$(BIN)/python -m tests.e2e.daemon.roots

# The life of a package in two guests with Debian 13: installation, a boot, an upgrade under load, removal.
guest-package: setup tools
	scripts/package-trial.sh

# Real Python, Node, C and Debian applications, built from packages on loopback: some minutes, as root.
real-builds: setup
	$(BIN)/python -m scripts.real_builds .tools/real-builds

# The picture of the console in the README and in its guide. Needs root; a minute.
.PHONY: console-picture
console-picture: setup tools
	scripts/install-packages.sh fonts-inter pngquant
	$(BIN)/python -m scripts.console_picture

# After a change of a .proto file.
.PHONY: proto
proto: setup
	$(BIN)/python -m scripts.generate_proto

serve: setup
	$(BIN)/ishmaeld

# Regenerates the reference, and builds the site in build/site. A dead link or anchor is an error.
docs: setup
	$(BIN)/python -m scripts.reference.actions
	$(BIN)/python -m scripts.reference.commands
	$(BIN)/python -m scripts.reference.events
	$(BIN)/python -m scripts.reference.lifecycles
	$(BIN)/python -m scripts.reference.config > docs/reference/config.md
	$(BIN)/python -m tests.support.rows
	NO_MKDOCS_2_WARNING=1 $(BIN)/mkdocs build --strict

# The only step of the set-up that needs root.
.PHONY: system-packages
system-packages: $(SYSTEM)

setup: $(SYSTEM) $(SETUP) $(RUNNER).bin $(VENV)/.compiled

# Where Python may not write bytecode (PYTHONDONTWRITEBYTECODE, another user), every start would take twice as long.
$(VENV)/.compiled: $(SETUP) $(shell find engine replay -name '*.py')
	@$(BIN)/python -m compileall -q engine replay
	@touch $@

# Optional: without it, the interpreter makes the first steps of containers (docs/internals/design/runtime.md).
$(RUNNER).bin: $(RUNNER).c
	@rm -f $@
	@command -v $(firstword $(CC)) >/dev/null && $(CC) -O2 -Wall -Wextra -static -s -o $@ $< \
	  || echo "No working C compiler: containers will start some milliseconds later"

# Debian packages for the engine, for the first container, and for the tests with a full disk.
$(SYSTEM): Makefile
	@echo "Debian packages: $(PACKAGES)"
	@mkdir -p .tools
	@scripts/install-packages.sh $(PACKAGES)
	@touch $@

# With -qq pip prints only errors. Its warnings are about the machine's settings and do not help a new user.
# The mode `compat` only adds this folder to the path; the other one installs an import hook.
$(SETUP): requirements.lock pyproject.toml | $(SYSTEM)
	@echo "Python packages, into $(VENV) (half a minute)"
	@$(PYTHON) -m venv $(VENV)
	@$(BIN)/pip install -qq --disable-pip-version-check --require-hashes -r requirements.lock
	@$(BIN)/pip install -qq --disable-pip-version-check --no-deps --no-build-isolation --editable . \
	  --config-settings editable_mode=compat
	@touch $@

# Programs for tests. Packages that would start services are not installed but fetched. Ubuntu has chromium only as a
# snap, which would bring snapd.
TEST_PACKAGES := curl xfsprogs xz-utils
.PHONY: tools
tools: $(SYSTEM)
	scripts/install-packages.sh $(TEST_PACKAGES)
	! grep -qx ID=ubuntu /etc/os-release && scripts/install-packages.sh chromium \
	  || echo "no chromium: the tests that look at reports will be skipped" >&2
	scripts/fetch-tools.sh

clean:
	rm -rf $(VENV) $(LOWEST) .tools build dist *.egg-info .mypy_cache .ruff_cache .pytest_cache
