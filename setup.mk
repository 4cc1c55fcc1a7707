# The Makefile's setup: each step leaves a stamp file and runs again only when its inputs change
setup: bytecode .venv/bin/promtool .venv/bin/cnitool .venv/rsyslog $(UML) .venv/.qemu
	@$(PREPARE_KERNEL)

# A lab starts many processes at once, and in user-mode-linux compiling is slow. pytest compiles test_*.py itself.
bytecode: .venv/.synced $(DASHBOARD_LIBRARIES)/versions.txt
	@$(BIN)/python -m compileall -q -x '/test_[^/]*$$' $(ROOTS) bench tests

.venv/.uv: .python-version
	@packaging/make-venv
	touch $@

# The demo works without the optional programs, so it adds no repository for them.
.venv/.lab-packages: Makefile setup.mk | .venv/.uv
	@$(INSTALL_NEEDS) $(LAB_NEEDS) --optional busybox tini-static
	touch $@

.venv/.test-packages: .venv/.lab-packages
	@$(INSTALL_NEEDS) $(TEST_NEEDS)
	touch $@

.venv/.qemu: | .venv/.packages .venv/.synced
	@SWARMNET_LAB_KERNEL=qemu $(PREPARE_KERNEL)
	touch $@

.venv/.packages: .venv/.test-packages
	@$(INSTALL) $(TEST_PACKAGES) $$($(INSTALL) --available user-mode-linux && echo user-mode-linux)
	# From Debian 13, Docker's client and buildx are separate packages.
	docker buildx version >/dev/null 2>&1 || ! apt-cache show docker-buildx >/dev/null 2>&1 || $(INSTALL) docker-cli docker-buildx
	touch $@

# Install the runtime dependencies, and keep any other installed packages.
.venv/.product: .venv/.uv pyproject.toml uv.lock
	@echo 'Installing Python packages into .venv'
	$(BIN)/uv sync --frozen --quiet --no-dev --inexact --compile-bytecode
	touch $@

.venv/.synced: .venv/.uv pyproject.toml uv.lock
	@$(BIN)/uv sync --frozen --quiet --compile-bytecode
	touch $@

# The build in `uv sync` would download these too, but uv caches that build and hides its output.
$(DASHBOARD_LIBRARIES)/versions.txt: cli/dashboard/package-lock.json | .venv/.uv
	@$(BIN)/uv run --quiet --python $(BIN)/python --script cli/dashboard/fetch_libraries.py ||
	  echo 'Everything but `swarmnet dashboard` works. To try again: make product' >&2

compiled: $(PACKAGED)/.synced

$(PACKAGED)/.synced: pyproject.toml uv.lock core/compile.py $(shell find $(ROOTS:=/swarmnet) -name '*.py') | .venv/.uv .venv/.packages
	@echo 'Compiling the wheel into $(PACKAGED)'
	UV_PROJECT_ENVIRONMENT=$(PACKAGED) $(BIN)/uv sync --frozen --quiet --compile-bytecode --python $(BIN)/python \
	  --no-editable --reinstall-package swarmnet
	[ -n "$(HATCH_BUILD_NO_HOOKS)" ] || ls $(PACKAGED)/lib/*/site-packages/swarmnet_*__mypyc*.so >/dev/null   # a failed build falls back to the sources
	touch $@

# promtool checks the alert rules. It is a separate package from Debian 13, and part of prometheus before that.
.venv/bin/promtool: .venv/.packages
	@folder=$$(mktemp -d)
	apt-cache show prometheus >/dev/null 2>&1 || apt-get update -qq
	package=$$(apt-cache show promtool >/dev/null 2>&1 && echo promtool || echo prometheus)
	(cd $$folder; apt-get download -qq $$package 2>/dev/null)
	dpkg-deb -x $$folder/$${package}_*.deb $$folder
	install $$folder/usr/bin/promtool $@
	rm -r $$folder

.venv/bin/cnitool: tests/setup/build-cnitool | .venv/.packages
	@tests/setup/build-cnitool $@

# $(call from-debian-13,PACKAGE,PATH): extract one program from a Debian 13 package as the target.
define from-debian-13
@folder=$$(mktemp -d)
mkdir -p $(@D)
tests/setup/from-debian trixie $$folder $1
install $$folder/$2 $@
rm -r $$folder
endef

# Debian 12's user-mode-linux takes twice as long as 13's to start a process. The newer one needs a newer C library, so it gets its own root.
# If the download fails, this directory stays empty and the system's user-mode-linux is used.
$(UML): tests/setup/linux.uml | .venv/.packages
	@folder=$$(mktemp -d)
	rm -rf $@
	mkdir -p $@
	if [ ! -d /usr/lib/uml ]; then
	  echo 'This system has no user-mode-linux'
	elif tests/setup/from-debian trixie $$folder user-mode-linux libc6; then
	  mkdir -p $@/root/{dev,host,proc,root}
	  mv $$folder/usr $@/root
	  ln -s usr/lib $@/root/lib
	  ln -s usr/lib64 $@/root/lib64
	  install tests/setup/linux.uml $@
	else
	  echo "Using the system's user-mode-linux, so ESP tests may take twice as long. To retry the download: rm -r $@"
	fi
	rm -r $$folder

# Debian 11 is the last release with Consul.
.venv/bin/consul:
	@folder=$$(mktemp -d)
	tests/setup/from-debian bullseye $$folder consul
	install -D $$folder/usr/bin/consul $@
	rm -r $$folder

# Firewalls and networkd for lab hosts. Installing them would start them on this machine.
.venv/host-programs:
	@rm -rf $@.new
	mkdir -p $@.new
	tests/setup/from-debian --with-dependencies bookworm $(CURDIR)/$@.new firewalld ufw dbus-daemon systemd dash coreutils grep
	mv $@.new $@

# The shipper of docs/log-shipping.md. Installing it would make it this machine's system logger.
.venv/rsyslog: | .venv/.packages
	@rm -rf $@.new
	mkdir -p $@.new
	tests/setup/from-debian bookworm $(CURDIR)/$@.new rsyslog libestr0 libfastjson4
	mv $@.new $@

# Compose v2 is available from Debian 13.
.venv/bin/docker-compose-v2: .venv/.packages
	$(call from-debian-13,docker-compose,usr/libexec/docker/cli-plugins/docker-compose)

# Docker's SDK and Ansible, with only the Docker collections from Ansible's large package.
TOOLS := .venv/docker-tools
$(TOOLS)/python: .venv/.uv
	@folder=$$(mktemp -d)
	$(BIN)/uv venv --quiet --python /usr/bin/python3 $$folder/made
	$(BIN)/uv pip install --quiet --python $$folder/made 'docker==7.*' 'ansible-core==2.19.*'
	$(BIN)/uv tool run --quiet pip download -qq --disable-pip-version-check --no-deps --dest $$folder 'ansible==12.*'
	for each in docker library_inventory_filtering_v1; do
	  busybox unzip -q $$folder/ansible-*.whl "ansible_collections/community/$$each/*" -d $$folder/made
	done
	mkdir -p $(TOOLS)
	rm -rf $@
	mv $$folder/made $@
	rm -r $$folder

$(TOOLS)/docker-13: .venv/.packages
	$(call from-debian-13,docker-cli,usr/bin/docker)

# A current engine, from Debian unstable. It uses the system's runc, because unstable's needs a newer C library.
ENGINE := $(TOOLS)/engine
WITH_ENGINE := PATH=$(CURDIR)/$(ENGINE):$$PATH
$(ENGINE): | .venv/.packages
	@folder=$$(mktemp -d)
	tests/setup/from-debian sid $$folder docker.io docker-cli containerd
	mkdir -p $(TOOLS) $$folder/made
	for each in dockerd docker docker-proxy containerd containerd-shim-runc-v2; do
	  install $$(find $$folder/usr -type f -perm -u+x -name $$each) $$folder/made
	done
	$$folder/made/dockerd --version
	mv $$folder/made $@
	rm -r $$folder

# The newest Docker client and Traefik, which Debian lacks.
$(TOOLS)/conda:
	@command -v micromamba >/dev/null || { echo 'test-docker-tools needs micromamba' >&2; exit 1; }
	micromamba create --yes --quiet --prefix $(CURDIR)/$@ --channel conda-forge docker-cli traefik

# Debian lacks Nomad, and Debian 12's netavark has no plugins.
.venv/runtimes:
	@command -v micromamba >/dev/null || { echo 'test-runtimes needs micromamba' >&2; exit 1; }
	micromamba create --yes --quiet --prefix $(CURDIR)/$@ --channel conda-forge podman netavark nomad

AARDVARK := .venv/runtimes/lib/podman/aardvark-dns
$(AARDVARK): | .venv/runtimes .venv/.packages
	$(call from-debian-13,aardvark-dns,usr/lib/podman/aardvark-dns)
