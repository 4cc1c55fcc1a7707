# Shell functions for isolated Debian roots in out/fresh. Source this file.

# make_root RELEASE [NAME]: set $root to a new copy of a minimal Debian with git and make.
make_root() {
	local original=$PWD/out/fresh/$1.original
	if [ ! -e "$original/made" ]; then
		rm -rf "$original"
		mkdir -p "$original"
		echo "Installing Debian $1 in $original"
		debootstrap --variant=minbase --include=ca-certificates,git,make "$1" "$original" >"$original.log" ||
			{ tail "$original.log"; return 1; }
		touch "$original/made"
	fi
	root=$PWD/out/fresh/${2:-$1}
	rm -rf --one-file-system "$root"
	cp -a "$original" "$root"
	copy_host_settings
	[ "$1" != bullseye ] || return 0 # its apt hangs on the following source
	# Name the mirror in a list, as Debian's cloud images do.
	mkdir -p "$root/etc/apt/mirrors"
	awk '$1 == "deb" { print $2; exit }' "$root/etc/apt/sources.list" >"$root/etc/apt/mirrors/debian.list"
	echo "deb mirror+file:///etc/apt/mirrors/debian.list $1 main" >"$root/etc/apt/sources.list"
}

# copy_host_settings: copy this machine's certificates and its apt, pip, npm and DNS settings into $root.
copy_host_settings() {
	[ -e "$root/etc/hosts" ] || echo '127.0.0.1 localhost' >"$root/etc/hosts" # normally written by Debian's installer
	for each in /etc/ssl/certs /etc/pip.conf /etc/npmrc /etc/resolv.conf /etc/apt/apt.conf.d; do
		[ ! -e "$each" ] || { rm -rf "${root:?}$each"; cp -rL "$each" "$root$each"; }
	done
}

# in_root COMMAND...: run a command in $root, in its own mount and PID namespaces.
in_root() {
	unshare --mount --pid --fork --kill-child bash -euc '
		root=$1
		shift
		mount --make-rprivate /
		mount --bind "$root" "$root" # a lab needs its root to be a mount point
		mount -t proc proc "$root/proc"
		mount --rbind /sys "$root/sys"
		mount --rbind /dev "$root/dev"
		mount -t tmpfs run "$root/run"
		cd "$root"
		pivot_root . . # not chroot, which lab hosts would lose when they enter this namespace
		umount -l .
		cd /
		"$@" # not as PID 1, where an interrupted make cannot end itself, and spins
		exit' in_root "$root" "$@"
}
