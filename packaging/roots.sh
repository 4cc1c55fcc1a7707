# Fresh Debians in out/fresh, for `.`: what is done in them changes nothing outside.

# make_root RELEASE: made once; $root from then on.
make_root() {
	root=$PWD/out/fresh/$1
	if [ ! -e "$root/made" ]; then
		rm -rf "$root"
		mkdir -p "$root"
		debootstrap --variant=minbase --include=ca-certificates,git,make,python3 "$1" "$root"
		touch "$root/made"
	fi
	copy_host_settings
}

# copy_host_settings: give $root this machine's certificates and its settings of apt, pip and DNS.
copy_host_settings() {
	[ -e "$root/etc/hosts" ] || echo '127.0.0.1 localhost' >"$root/etc/hosts" # Debian's installer writes it
	for each in /etc/ssl/certs /etc/pip.conf /etc/resolv.conf /etc/apt/apt.conf.d; do
		[ ! -e "$each" ] || { rm -rf "${root:?}$each"; cp -rL "$each" "$root$each"; }
	done
}

# in_root COMMAND...: its processes end with it, and its mounts are its own.
in_root() {
	unshare --mount --pid --fork --kill-child bash -euc '
		root=$1
		shift
		mount --make-rprivate /
		mount --bind "$root" "$root" # a lab needs a root that is a mount
		mount -t proc proc "$root/proc"
		mount --rbind /sys "$root/sys"
		mount --rbind /dev "$root/dev"
		mount -t tmpfs run "$root/run"
		cd "$root"
		pivot_root . . # not chroot: the hosts of a lab enter this namespace anew
		umount -l .
		cd /
		exec "$@"' in_root "$root" "$@"
}
