#!/bin/sh
# Runs a command as root of an unprivileged LXC guest with 65,536 ids, in this checkout. Needs root and the package lxc.
# The guest has the machine's programs, read-only, and no network. It may nest containers, as with `nesting=1` in Proxmox.
set -eu
cd "$(dirname "$0")/.."
first_id=2000000
guest=$(mktemp -d /var/tmp/ishmael-lxc-XXXXXX)
trap 'rm -rf --one-file-system "$guest"' EXIT
chmod 755 "$guest"

root=$guest/rootfs
mkdir -p "$root$PWD"
for folder in usr dev proc sys run root mnt var/lib var/log; do mkdir -p "$root/$folder"; done
mkdir -p -m 1777 "$root/tmp" "$root/var/tmp"
chmod 1777 "$root/tmp" "$root/var/tmp"
for link in /bin /sbin /lib*; do [ ! -L "$link" ] || cp -P "$link" "$root"; done
ln -s /run "$root/var/run"
mkdir "$root/etc"
for name in alternatives group hosts ld.so.cache nsswitch.conf os-release passwd protocols resolv.conf services; do
    [ ! -f "/etc/$name" ] || cp -L "/etc/$name" "$root/etc"
    [ ! -d "/etc/$name" ] || cp -a "/etc/$name" "$root/etc"
done
chown -hR "$first_id:$first_id" "$root"

cat >"$guest/config" <<CONFIG
lxc.idmap = u 0 $first_id 65536
lxc.idmap = g 0 $first_id 65536
lxc.rootfs.path = dir:$root
lxc.uts.name = guest
lxc.net.0.type = empty
lxc.pty.max = 1024
lxc.apparmor.profile = unconfined
lxc.init.cwd = $PWD
lxc.mount.auto = proc:rw sys:rw cgroup:rw:force
lxc.mount.entry = /usr usr none rbind,ro 0 0
lxc.mount.entry = $PWD ${PWD#/} none rbind,ro 0 0
lxc.mount.entry = tmpfs run tmpfs mode=755 0 0
lxc.mount.entry = tmpfs dev/shm tmpfs create=dir 0 0
lxc.environment = PATH=/usr/local/bin:/usr/sbin:/usr/bin
lxc.environment = HOME=/root
lxc.environment = HYPOTHESIS_STORAGE_DIRECTORY=/tmp/hypothesis
lxc.environment = ISHMAEL_PATIENCE=${ISHMAEL_PATIENCE:-1}
CONFIG

# The Python of .venv may be installed outside /usr.
prefix=$(.venv/bin/python -c 'import sys; print(sys.base_prefix)')
[ "$prefix" = /usr ] || echo "lxc.mount.entry = $prefix ${prefix#/} none rbind,ro,create=dir 0 0" >>"$guest/config"

# newuidmap checks /etc/subuid even for root, so this range is granted in a mount namespace.
echo "root:$first_id:65536" >"$guest/ids"
unshare --mount sh -ec 'for file in /etc/subuid /etc/subgid; do mount --bind "$0/ids" $file; done; exec "$@"' "$guest" \
    lxc-execute --name "${guest##*/}" --lxcpath "$guest" --rcfile "$guest/config" -- "$@"
