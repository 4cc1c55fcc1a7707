SHELL := /bin/bash
.SHELLFLAGS := -eu -o pipefail -c
.DELETE_ON_ERROR:
.ONESHELL:

BIN := .venv/bin
# What a lab with encrypted networks needs; all that `make demo` installs.
LAB_PACKAGES := ca-certificates iproute2 iptables iputils-ping kmod libseccomp2 python3 python3-venv user-mode-linux
# On a processor with AMX the lab compiles a small library for user-mode-linux.
AMX_PACKAGES := $(shell grep -qsw amx_tile /proc/cpuinfo && echo gcc libc6-dev)
TEST_PACKAGES := busybox-static chromium-headless-shell docker.io etcd-server fish gcc nftables python3-dev spin strongswan-charon tcpdump zookeeper zsh zstd
PYTEST := $(BIN)/python -m pytest -p no:cacheprovider
UML := .venv/uml
RUN_KERNEL := $(BIN)/swarmnet lab kernel --
INSTALL := packaging/install-missing
# Without its cache, every pytest process rewrites the asserts of all tests and plugins again.
unexport PYTHONDONTWRITEBYTECODE
export DEBIAN_FRONTEND := noninteractive
export PATH := $(CURDIR)/$(UML):$(PATH)

.PHONY: help setup bytecode compiled check test test-quick test-host test-kernel test-vm test-compose test-docker-tools product demo bench-cli bench-docker-api bench-cluster bench-scale bench-loops bench-logs bench-size bench-strangers bench-gossip bench-raft bench-keys bench-kvstore bench-datapath sim sim-years sim-raft sim-rotation chaos-raft hitless upgrade attack kills drills soak fuzz fresh package try-lowest try-pythons try-fresh docs golden proto dashboard clean

help:
	@echo 'make demo           the main job, shown in a lab on this machine'
	echo 'make product        swarmnet in .venv, with what a lab on this machine needs'
	echo 'make test           every test; the ones marked "kernel" in a kernel with ESP'
	echo 'make test-quick     unit, scenario and short simulation tests, in under 90 seconds'
	echo 'make test-host      only those for any kernel;   make test-kernel   only those that need ESP'
	echo '                    ARGS="tests/kernel/test_x.py -k name" chooses'
	echo 'make test-vm        the Debian package on two VMs with a stock kernel and systemd;   FROM_DEB=FILE   upgrade from that package'
	echo 'make test-compose   compose.yaml with a Docker engine that it starts: the image built, the lab tried with Compose 1.29 and v2'
	echo 'make test-docker-tools  docker clients of three releases, Traefik, Ansible and the SDK on a swarm; encrypted networks in the ESP kernel'
	echo 'make check          ruff, mypy, import-linter, stubs current, links of the docs, alert rules, the model of key rotation'
	echo 'make bench-cluster  the figures of a cluster, then bench-scale, JSON lines;   ARGS="--beside COMMIT"   an earlier release as well'
	echo 'make bench-cli      how long commands take to answer, JSON lines'
	echo 'make bench-docker-api  what a waiting docker client costs a manager, JSON lines'
	echo 'make bench-scale    10,000 tasks on 500 workers, and a drained node, JSON lines'
	echo 'make bench-raft     Raft beside etcd, JSON lines;   ARGS=--quick   in a minute'
	echo 'make bench-gossip   gossip beside memberlist, which it installs, JSON lines;   ARGS=--quick, or "--only update --nodes 50"'
	echo 'make bench-keys     rotations of 1,000 scopes on 200 workers, and a key to 1,000, JSON lines'
	echo 'make bench-kvstore  networks through etcd, ZooKeeper and a stand-in for Consul, JSON lines'
	echo 'make bench-datapath the data path beside tunnels and tables made by hand, in the ESP kernel, JSON lines;   ARGS=--quick'
	echo 'make sim-raft       SEEDS=10000 clusters of managers under faults, in memory;   SEED=7 tells that story'
	echo 'make sim-rotation   SEEDS=2000 stories of key rotations under faults, in memory;   SEED=7 tells that one'
	echo 'make sim            SEEDS=1000 NODES=25  clusters of gossip under faults, in memory;   SEED=7 tells that story'
	echo 'make sim-years      a million node-hours of gossip under losses: is a live node ever held for dead?   ARGS="--nodes 25 --loss 0.1"'
	echo 'make fresh          RELEASE=trixie   the demo on a fresh Debian, in out/fresh;   TARGETS="check test"   others'
	echo 'make package        wheel, sdist and Debian package in dist/, each tried'
	echo 'make try-fresh      wheel and Debian package on fresh Debians 12 and 13;   make try-lowest   the oldest libraries allowed'
	echo "make try-pythons    conda-forge's Pythons 3.11 to 3.14; it needs micromamba"
	echo 'make docs           the documentation as a site, in out/site'
	echo 'make dashboard      the page of swarmnet dashboard, built anew of cli/dashboard'
	echo 'make proto          the Python code of proto/, written anew after a change of the .proto files'
	echo 'make golden         what commands print, written anew as the tests expect it;   read the difference'
	echo 'make fuzz           SECONDS=600   of hostile bytes for each parser of gossip;   SEED=7'
	echo 'make chaos-raft     MINUTES=10 SEED=7   managers as processes under random faults, histories checked'
	echo 'make hitless        ROTATIONS=1000 SEED=1   keys rotate under streams and faults: nothing may be lost; JSON lines'
	echo 'make drills         disasters, with what an operator types; JSON lines;   ARGS="--only lost-majority"'
	echo 'make upgrade        FROM=0.2.0, or a commit   a swarm of that release is upgraded node by node under streams: nothing may be lost; JSON lines'
	echo 'make attack         COUNT=50   packets of each sort of attack on the data path: nothing may be delivered or leak; JSON lines'
	echo 'make soak           MINUTES=60 SEED="1 2 3"   a swarm with the churn of a real one: nothing may be given up, replaced or left over; JSON lines'
	echo 'make bench-loops    what one more change costs the control loops, beside a tenth of everything, JSON lines'
	echo 'make bench-logs     what a log of 10 GB costs a worker, JSON lines'
	echo 'make bench-strangers  a call beside 10,000 silent connections of strangers, JSON lines'
	echo 'make bench-size     hundreds of workers and ten times the usual size, JSON lines'
	echo 'make kills          KILLS=200 SEED=1   SIGKILL for a data path in the middle of changes: nothing lost or left; JSON lines'
	echo 'make setup          what all of these need: Debian packages, .venv'

# --- setup: each step leaves a stamp and is done again only when its input changed
setup: bytecode compiled .venv/bin/promtool $(UML)

# A lab starts many processes at once, and in user-mode-linux compiling is slow. pytest compiles test_*.py itself.
bytecode: .venv/.synced
	@$(BIN)/python -m compileall -q -x '/test_[^/]*$$' proto core host client manager worker cli bench tests

COMPILED = .venv/lib/python3*/site-packages/swarmnet/core/compiled.sha256

.venv/.lab-packages: Makefile
	@$(INSTALL) $(LAB_PACKAGES) $(AMX_PACKAGES)
	[ -x $(BIN)/python ] || /usr/bin/python3 -m venv .venv   # the package from above: twice as fast as one built without its options
	touch $@

.venv/.packages: .venv/.lab-packages
	@$(INSTALL) $(TEST_PACKAGES)
	# From Debian 13 on docker's client and its builder are packages of their own.
	docker buildx version >/dev/null 2>&1 || ! apt-cache show docker-buildx >/dev/null 2>&1 || $(INSTALL) docker-cli docker-buildx
	touch $@

.venv/.uv: .venv/.lab-packages
	@[ -x $(BIN)/uv ] || $(BIN)/python -m pip install --quiet --disable-pip-version-check uv
	touch $@

# What the product needs to run, beside whatever else is there already.
.venv/.product: .venv/.uv pyproject.toml uv.lock
	@echo 'Installing Python packages into .venv'
	HATCH_BUILD_NO_HOOKS=1 $(BIN)/uv sync --frozen --quiet --no-dev --inexact --compile-bytecode
	touch $@

.venv/.synced: .venv/.uv .venv/.packages pyproject.toml uv.lock
	@HATCH_BUILD_NO_HOOKS=1 $(BIN)/uv sync --frozen --quiet --compile-bytecode
	touch $@

# The core of gossip and Raft, compiled (core/compile.py), unless that was made of these very sources. HATCH_BUILD_NO_HOOKS=1: without.
compiled: .venv/.synced
	@sha256sum --check --status $(COMPILED) 2>/dev/null ||
	  $(BIN)/uv sync --frozen --quiet --reinstall-package swarmnet
	[ -n "$(HATCH_BUILD_NO_HOOKS)" ] || sha256sum --check --quiet $(COMPILED)   # a build falls back to the sources where compiling fails

# The one program that checks our alert rules: from Debian 13 on a package of its own, before that a part of prometheus.
.venv/bin/promtool: .venv/.packages
	@folder=$$(mktemp -d)
	apt-cache show prometheus >/dev/null 2>&1 || apt-get update -qq
	package=$$(apt-cache show promtool >/dev/null 2>&1 && echo promtool || echo prometheus)
	(cd $$folder; apt-get download -qq $$package 2>/dev/null)
	dpkg-deb -x $$folder/$${package}_*.deb $$folder
	install $$folder/usr/bin/promtool $@
	rm -r $$folder

# Of a package of Debian 13 the one program: $(call from-debian-13,PACKAGE,PATH), made as the target.
define from-debian-13
@folder=$$(mktemp -d)
mkdir -p $(@D)
packaging/from-debian-13 $$folder $1
install $$folder/$2 $@
rm -r $$folder
endef

# Debian 12's user-mode-linux takes twice as long as 13's to start a process. That one needs a newer C library, so it has a root of its own.
# Where it is not to be had this folder stays empty, and the system's own is used.
$(UML): packaging/linux.uml | .venv/.packages
	@folder=$$(mktemp -d)
	rm -rf $@
	mkdir -p $@
	if packaging/from-debian-13 $$folder user-mode-linux libc6; then
	  mkdir -p $@/root/{dev,host,proc,root}
	  mv $$folder/usr $@/root
	  ln -s usr/lib $@/root/lib
	  ln -s usr/lib64 $@/root/lib64
	  install packaging/linux.uml $@
	else
	  echo "Tests that need ESP run in this system's own user-mode-linux, which may take twice as long; to try again: rm -r $@"
	fi
	rm -r $$folder

# Compose v2, which Debian has from 13 on.
.venv/bin/docker-compose-v2: .venv/.packages
	$(call from-debian-13,docker-compose,usr/libexec/docker/cli-plugins/docker-compose)

# Docker's SDK and Ansible with its modules for docker, which Ansible's package has among a hundred others.
TOOLS := .venv/docker-tools
$(TOOLS)/python: .venv/.uv
	@folder=$$(mktemp -d)
	$(BIN)/uv venv --quiet --python /usr/bin/python3 $$folder/made
	$(BIN)/uv pip install --quiet --python $$folder/made 'docker==7.*' 'ansible-core==2.19.*'
	$(BIN)/python -m pip download -qq --disable-pip-version-check --no-deps --dest $$folder 'ansible==12.*'
	for each in docker library_inventory_filtering_v1; do
	  busybox unzip -q $$folder/ansible-*.whl "ansible_collections/community/$$each/*" -d $$folder/made
	done
	mkdir -p $(TOOLS)
	rm -rf $@
	mv $$folder/made $@
	rm -r $$folder

$(TOOLS)/docker-13: .venv/.packages
	$(call from-debian-13,docker-cli,usr/bin/docker)

# The newest client, and Traefik, which Debian has not.
$(TOOLS)/conda:
	@command -v micromamba >/dev/null || { echo 'test-docker-tools needs micromamba' >&2; exit 1; }
	micromamba create --yes --quiet --prefix $(CURDIR)/$@ --channel conda-forge docker-cli traefik

# --- quality
# By the sources alone: `make -j2 check test` installs the package anew meanwhile.
check: private export PYTHONPATH := proto:core:host:client:manager:worker:cli
check: .venv/.synced .venv/bin/promtool
	$(BIN)/ruff check
	$(BIN)/ruff format --check
	$(BIN)/lint-imports
	$(BIN)/python proto/generate.py --check
	(cd cli/dashboard; sha256sum --check --quiet built.sha256)   # if not: make dashboard
	$(BIN)/python docs/build.py
	$(BIN)/promtool check rules monitoring/alerts.yml
	$(BIN)/promtool test rules monitoring/alerts_test.yml
	$(BIN)/python -m tests.sim.rotation_model
	$(BIN)/mypy

# Shell functions that run tests in parts, side by side. The parts share no test files, so each file is collected once.
#   part NICENESS NAME TARGET [VARIABLE=VALUE...]   starts a part, with its output in out/test-NAME.txt
#   results                                         follows the output of one part after the other, and fails if one failed
define parts
mkdir -p out
pids=() names=()
part() {
  : >out/test-$$2.txt
  nice -n $$1 $(MAKE) --no-print-directory --assume-old=setup "$${@:3}" >out/test-$$2.txt 2>&1 &
  pids+=($$!) names+=($$2)
}
results() {
  local status=0
  for each in $${!pids[@]}; do
    tail -n +1 -f -s 0.2 --pid=$${pids[each]} out/test-$${names[each]}.txt
    wait $${pids[each]} || status=1
  done
  for each in $${names[@]}; do echo "$$each: $$(grep '^=.* in [0-9]' out/test-$$each.txt | tail -n 1)"; done
  return $$status
}
endef

FOLDERS := $(filter-out %/__pycache__ tests/unit,$(patsubst %/,%,$(wildcard tests/*/ tests/unit/*/)))
MANAGER := tests/unit/manager
CORE := $(addprefix tests/,unit/core scenarios sim)
UNITS := $(filter-out $(MANAGER) $(CORE),$(filter tests/unit/%,$(FOLDERS)))
LONG := $(addprefix tests/,attack chaos drills engine soak)
OTHERS := $(filter-out tests/e2e $(MANAGER) $(CORE) $(UNITS) $(LONG),$(FOLDERS))
ON_HOST := not kernel and not compose and not vm

# The ESP kernel has one CPU and takes longest, so it has the highest priority. Tests with daemons often wait and come next.
# Simulations and unit tests fill the gaps, and keep both CPUs busy at the end.
test: setup
	@+$(parts)
	part 0 long test-host ARGS="$(LONG)"
	part -5 kernel test-kernel
	part 0 e2e test-host ARGS="-n 3 --dist loadfile --no-loadscope-reorder tests/e2e"
	part 0 others test-host ARGS="$(OTHERS)"
	part 10 units test-host ARGS="$(UNITS)"
	part 10 manager test-host ARGS="$(MANAGER)"
	part 10 core test-host ARGS="$(CORE)"
	results

# Compiling takes longer than these tests, so they run on the sources unless the compiled modules are current.
test-quick: QUICK := test-host ON_HOST="$(ON_HOST) and not slow and not sources"
test-quick: bytecode .venv/bin/promtool
	@+$(parts)
	sha256sum --check --status $(COMPILED) 2>/dev/null || export PYTHONPATH=$(CURDIR)/core:$(CURDIR)/manager
	part 0 manager $(QUICK) ARGS="$(MANAGER)"
	part 0 cli $(QUICK) ARGS="tests/unit/cli"
	part 0 units $(QUICK) ARGS="$(filter-out tests/unit/cli,$(UNITS))"
	part 5 core $(QUICK) ARGS="$(CORE)"   # it never waits, so it fills the gaps
	results

test-host: setup
	@temporary=$$(mktemp -d /tmp/tests-XXXXXX)   # not shared with another run; kept when a test failed
	$(PYTEST) -m "$(ON_HOST)" --basetemp=$$temporary/t $(ARGS)
	rm -rf $$temporary

# The ESP kernel has one slow CPU, so it collects only the files that have such tests.
test-kernel: setup
	@$(RUN_KERNEL) $(PYTEST) -p no:xdist -m "kernel and not tools" --durations=10 $(or $(ARGS),$$(grep -rl --include='*.py' 'mark\.kernel' tests))

out/vm/image/root.img: tests/vm/build-image
	@$(INSTALL) debootstrap e2fsprogs
	tests/vm/build-image $(@D)

test-vm: setup out/vm/image/root.img
	@$(INSTALL) qemu-system-x86
	packaging/build --no-trials
	$(PYTEST) -m vm -v -s -x --durations=0 tests/vm $(ARGS)

test-compose: setup .venv/bin/docker-compose-v2
	@$(INSTALL) debootstrap docker-compose
	$(PYTEST) -m compose -s tests/compose $(ARGS)

test-docker-tools: setup $(TOOLS)/python $(TOOLS)/docker-13 $(TOOLS)/conda
	@export DOCKER_CLIENTS=/usr/bin/docker:$(CURDIR)/$(TOOLS)/docker-13:$(CURDIR)/$(TOOLS)/conda/bin/docker
	export TRAEFIK=$(CURDIR)/$(TOOLS)/conda/bin/traefik
	$(PYTEST) -m "not kernel" tests/tools tests/e2e/test_docker_client.py $(ARGS)
	$(RUN_KERNEL) $(PYTEST) -k encrypted tests/{tools/test_beside_tasks,e2e/test_docker_client,engine/test_container_services}.py $(ARGS)

# --- the product
# From the sources, which takes no compiler, unless what was compiled is of these very sources.
product: .venv/.product
	@sha256sum --check --status $(COMPILED) 2>/dev/null || [ ! -e "$$(echo $(COMPILED))" ] ||
	  HATCH_BUILD_NO_HOOKS=1 $(BIN)/uv sync --frozen --quiet --no-dev --inexact --reinstall-package swarmnet
	$(BIN)/python -m compileall -q proto core host client manager worker cli

demo: product
	@$(BIN)/swarmnet demo

bench-cluster: setup
	@status=0
	$(BIN)/python -m bench.cluster $(ARGS) || status=1
	[ -n "$(ARGS)" ] || $(BIN)/python -m bench.scale || status=1
	exit $$status

bench-docker-api: setup
	@$(BIN)/python -m bench.docker_api $(ARGS)

bench-cli: setup
	@$(BIN)/python -m bench.cli $(ARGS)

bench-scale: setup
	@$(BIN)/python -m bench.scale $(ARGS)

bench-loops: setup
	@$(BIN)/python -m bench.loops $(ARGS)

bench-logs: setup
	@$(BIN)/python -m bench.logs $(ARGS)

bench-size: setup
	@$(BIN)/python -m bench.size $(ARGS)

bench-strangers: setup
	@$(BIN)/python -m bench.strangers $(ARGS)

bench-gossip: setup
	@$(INSTALL) golang-go golang-github-hashicorp-memberlist-dev
	GO111MODULE=off GOPATH=/usr/share/gocode GOCACHE=$(CURDIR)/out/go-cache go build -o out/bench-memberlist ./bench/memberlist
	$(BIN)/python -m bench.gossip $(ARGS)

bench-raft: setup
	@command -v etcd >/dev/null || $(INSTALL) etcd-server
	$(BIN)/python -m bench.raft $(ARGS)

sim: setup
	@$(BIN)/python -m tests.sim.gossip_runner --nodes $(or $(NODES),25) \
	  $(if $(SEED),--seed $(SEED),--seeds $(or $(SEEDS),1000))

sim-years: setup
	@$(BIN)/python -m tests.sim.gossip_years_runner --seeds $(or $(SEEDS),20) --first $(or $(FIRST),1) $(ARGS)

fuzz: setup
	@export FUZZ_SECONDS=$(or $(SECONDS),600) FUZZ_SEED=$(or $(SEED),1)
	$(PYTEST) -o timeout=0 tests/fuzz $(ARGS)

bench-keys: setup
	@$(BIN)/python -m bench.keys $(ARGS)

bench-kvstore: setup
	@$(BIN)/python -m bench.kvstore $(ARGS)

bench-datapath: setup
	@$(RUN_KERNEL) $(BIN)/python -m bench.datapath $(ARGS)

sim-raft: setup
	@$(BIN)/python -m tests.sim.raft_runner $(if $(SEED),--seed $(SEED),--seeds $(or $(SEEDS),10000))

sim-rotation: setup
	@$(BIN)/python -m tests.sim.rotation_stories $(if $(SEED),--seed $(SEED),--seeds $(or $(SEEDS),2000))

chaos-raft: setup
	@$(BIN)/python -m tests.chaos.run --minutes $(or $(MINUTES),10) --seed $(or $(SEED),1) $(ARGS)

hitless: setup
	@$(BIN)/python -m tests.hitless.run --rotations $(or $(ROTATIONS),1000) --seed $(or $(SEED),1) $(ARGS)

attack: setup
	@$(RUN_KERNEL) $(BIN)/python -m tests.attack.run --count $(or $(COUNT),50) $(ARGS)

upgrade: setup
	@earlier=$$($(BIN)/python -c 'import sys, bench.earlier; print(bench.earlier.prepared(sys.argv[1]).parents[2])' \
	  "$(or $(FROM),$(error FROM=RELEASE, a number such as 0.2.0 or a commit))")
	$(RUN_KERNEL) $$earlier/.venv/bin/swarmnet lab run --kernel host --managers 3 --workers 3 --logs $$earlier/logs -- \
	  $(CURDIR)/$(BIN)/python -m tests.hitless.upgrade $$earlier/.venv/bin

kills: setup
	@$(RUN_KERNEL) $(BIN)/python -m tests.kills.run --kills $(or $(KILLS),200) --seed $(or $(SEED),1) $(ARGS)

drills: setup
	@status=0
	$(BIN)/python -m tests.drills.run $(ARGS) || status=1
	$(RUN_KERNEL) $(BIN)/python -m tests.drills.run --encrypted $(ARGS) || status=1
	exit $$status

soak: setup
	@$(BIN)/python -m tests.soak.run --minutes $(or $(MINUTES),10) --seed $(or $(SEED),1) $(ARGS)

fresh:
	@$(INSTALL) debootstrap
	packaging/fresh $(or $(RELEASE),bookworm) $(TARGETS)

package: setup
	@command -v systemd-analyze >/dev/null || $(INSTALL) systemd
	packaging/build

try-fresh: setup
	@$(INSTALL) debootstrap
	packaging/try-fresh $(or $(RELEASE),bookworm trixie)

try-lowest: setup
	@packaging/try-lowest

try-pythons: .venv/.lab-packages
	@packaging/try-pythons $(ARGS)

docs: setup
	@$(BIN)/python docs/build.py
	echo 'out/site/index.html'

golden: setup
	@GOLDEN=write $(PYTEST) -q tests/unit/cli/test_cli_golden.py tests/unit/core/network/firewall
	git diff --stat '*golden/*'

# Not after `compiled`: a core that uses a new field compiles only with the new stubs.
proto: .venv/.synced
	$(BIN)/python proto/generate.py

# What browsers get is built by who changes it, and committed. Its sums are those of sources and page alike.
dashboard:
	@command -v npm >/dev/null || $(INSTALL) nodejs npm
	cd cli/dashboard
	npm ci --no-audit --no-fund --silent
	export PAGE=../swarmnet/cli/dashboard/page
	npm run --silent check
	npm run --silent build
	sha256sum package.json package-lock.json tsconfig.json src/* $$PAGE/* >built.sha256

clean:
	rm -rf out .venv .mypy_cache .ruff_cache .pytest_cache .import_linter_cache .hypothesis
