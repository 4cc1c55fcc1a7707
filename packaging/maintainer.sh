#!/bin/sh
# The start of every maintainer script of the .deb and every scriptlet of the .rpm.
set -e

has_systemd() { [ -d /run/systemd/system ]; }

reload_units() {
	if has_systemd; then systemctl daemon-reload; fi
}

# Restart the running daemons. Tasks and their traffic continue.
restart_daemons() {
	has_systemd || return 0
	# The worker comes second, because it announces its restart to a manager, which may be this host's.
	status=0
	systemctl try-restart swarmnet-manager.service || status=$?
	systemctl try-restart swarmnet-worker.service swarmnet-docker-api.service swarmnet-docker-read-only.service
	return $status
}

# Tasks keep running unless the host left the swarm first.
stop_daemons() {
	has_systemd || return 0
	systemctl disable --now swarmnet-docker-api.service swarmnet-docker-read-only.service \
		swarmnet-worker.service swarmnet-manager.service
	systemctl stop swarmnet-shutdown.service
}

# firewalld fails to start if a zone names a service that does not exist.
keep_firewalld_service() {
	kept=/etc/firewalld/services/swarmnet.xml
	if [ ! -e $kept ] && grep -rqs --include='*.xml' 'service name="swarmnet"' /etc/firewalld; then
		install -D -m 644 /usr/lib/firewalld/services/swarmnet.xml $kept
	fi
}

# Python may have written bytecode that the package does not list.
remove_bytecode() {
	[ -d /opt/swarmnet ] || return 0
	find /opt/swarmnet -type d -name __pycache__ -prune -exec rm -r {} +
	find /opt/swarmnet -depth -type d -exec rmdir {} + 2>/dev/null || true
}

# State and volumes in /var/lib/swarmnet stay.
remove_runtime_files() {
	# rmdir fails on a group that still has a task, and on a directory that still holds a task's network namespace.
	for group in /sys/fs/cgroup/swarmnet /sys/fs/cgroup/*/swarmnet; do
		[ ! -d "$group" ] || find "$group" -depth -type d -exec rmdir {} + 2>/dev/null || true
	done
	grep -qs ' /run/swarmnet[/ ]' /proc/mounts || rm -rf /run/swarmnet
}

