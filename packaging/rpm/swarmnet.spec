# The tree is finished: rpmbuild must not strip it, compile it, or change the times that its bytecode records.
%global __os_install_post %{nil}
%global __arch_install_post %{nil}
%global debug_package %{nil}
%global _build_id_links none
%global clamp_mtime_to_source_date_epoch 0
%global _binary_payload w9.zstdio

Name: swarmnet
Version: %{swarmnet_version}
Release: %{swarmnet_release}
Summary: Encrypted overlay network for a fleet of Linux hosts
License: %{swarmnet_licence}
AutoReqProv: no
Requires: glibc >= 2.28, libstdc++, iproute, iproute-tc, nftables, util-linux, kmod, libseccomp, ca-certificates
Requires(pre,preun,postun): coreutils, findutils, grep
# RHEL's family has tini-static only in EPEL, and the package must install without that repository.
Recommends: iputils, tini-static

%description
Multi-host networks and services with the commands of Docker swarm mode.
Encrypted networks use IPsec ESP (AES-256-GCM), with separate keys for each
pair of hosts.

Installation starts no daemon. Enable swarmnet-manager or swarmnet-worker
with systemctl.

%install
cp -al "%{tree}/." "%{buildroot}"

%pre
%include %{maintainer}
[ "$1" = 1 ] || check_upgrade

%posttrans
%include %{maintainer}
# Only now has an upgrade removed the previous version's files.
reload_units
restart_daemons

%preun
%include %{maintainer}
if [ "$1" = 0 ]; then
	stop_daemons
	keep_firewalld_service
fi

%postun
%include %{maintainer}
if [ "$1" = 0 ]; then
	reload_units
	remove_bytecode
	remove_runtime_files
fi

%files
%defattr(-,root,root,-)
%config(noreplace) /etc/needrestart/conf.d/swarmnet.conf
/opt/swarmnet
/usr/bin/*
/usr/lib/firewalld/*/*
/usr/lib/systemd/*/*
/usr/share/bash-completion/*/*
/usr/share/doc/swarmnet
/usr/share/fish/*/*
/usr/share/zsh/*/*
