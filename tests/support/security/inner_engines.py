"""The packages and the entry point of a sandbox with engines inside."""

PACKAGES = (
    "aardvark-dns ca-certificates dbus docker-buildx docker-cli docker-compose docker.io iptables nftables podman "
    "python3.13 systemd-sysv"
)
DOCKERD = """
if [ -e /sys/fs/cgroup/cgroup.controllers ]; then
    mkdir /sys/fs/cgroup/init
    until sed 's/[^ ]*/+&/g' /sys/fs/cgroup/cgroup.controllers > /sys/fs/cgroup/cgroup.subtree_control; do
        xargs -rn1 < /sys/fs/cgroup/cgroup.procs > /sys/fs/cgroup/init/cgroup.procs
    done
fi
mount --make-rshared /; exec dockerd "$@"
"""
"""What the entry point of docker:dind does."""
