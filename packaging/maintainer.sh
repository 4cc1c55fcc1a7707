#!/bin/sh
# The start of every maintainer script of the .deb and every scriptlet of the .rpm.
set -e

PREVIOUS_PYTHON=/opt/swarmnet/lib/python3.13

has_systemd() { [ -d /run/systemd/system ]; }

reload_units() {
	if has_systemd; then systemctl daemon-reload; fi
}

# Restart the running daemons. Tasks and their traffic continue.
# A failure only warns: dpkg would repeat a failed script in each later apt run, and restart the manager each time.
restart_daemons() {
	has_systemd || return 0
	restart_daemon swarmnet-manager
	state=
	if is_running swarmnet-manager; then
		state=$(daemon_info manager '{{.Swarm.LocalNodeState}}')
		[ "$state" = locked ] || wait_for_worker_session
	fi
	for unit in swarmnet-worker swarmnet-docker-api swarmnet-docker-read-only; do restart_daemon $unit; done
	if [ "$state" = locked ]; then
		echo "swarmnet: the restart has locked this manager. Before you upgrade the next host, run: swarmnet swarm unlock" >&2
	fi
}

restart_daemon() {
	systemctl try-restart "$1.service" ||
		echo "swarmnet: $1 did not start, and systemd keeps trying. Run: journalctl -u $1" >&2
}

is_running() { systemctl is-active --quiet "$1.service"; }

# The worker needs a leader to announce its restart to, and a manager reports ready before one is elected.
wait_for_worker_session() {
	deadline=$(($(date +%s) + 60))
	while is_running swarmnet-worker; do
		case $(daemon_info worker '{{.Swarm.LocalNodeState}}/{{.Swarm.ConnectedManager}}') in
		active/ | "") ;; # in a swarm without a session, or not answering: keep waiting
		*) return 0 ;;
		esac
		if [ "$(date +%s)" -ge $deadline ]; then
			echo "swarmnet: the worker reaches no leader, so it restarts unannounced. Run: swarmnet status" >&2
			return 0
		fi
		sleep 1
	done
}

# daemon_info DAEMON TEMPLATE prints nothing if the daemon does not answer.
daemon_info() {
	env -i /usr/bin/timeout 30 /usr/bin/swarmnet info "--$1" --format "$2" 2>/dev/null || true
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

# Remove the modules that the .deb's preinst kept for the previous release's daemons.
remove_kept_modules() {
	[ -d $PREVIOUS_PYTHON ] && [ ! -e $PREVIOUS_PYTHON/os.py ] || return 0
	find $PREVIOUS_PYTHON -name site-packages -prune -o -type f -exec rm {} +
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

