#!/bin/sh
# The command `dockerd` of the image: it prepares the container, and starts the engine with these arguments.
set -eu
case ${1:-} in
-v | --version | --help) exec ishmaeld "$@" ;;
esac

if ! mount --make-rshared /; then
    echo "The engine may not mount file systems: run this container with --privileged." >&2
    exit 1
fi
# What describes the processes of an earlier run must not outlive a restart of the container. A mount does not.
if ! mountpoint -q /run/ishmael; then
    mkdir -p /run/ishmael /var/lib/docker/ishmael
    mount -t tmpfs -o mode=700 tmpfs /run/ishmael
    rm -f /run/ishmael.pid
fi
# A job expects that a removal frees space, so undo is off unless the configuration has that key.
export ISHMAEL_UNDO=0
[ ! -e /etc/docker/daemon.json ] || set -- --config-file=/etc/docker/daemon.json "$@"
# Containers end with this one, so the engine stops them in order. tini reaps the orphans.
exec tini -s -- ishmaeld --live-restore=false "$@"
