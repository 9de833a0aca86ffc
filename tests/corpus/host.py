"""A throw-away host for one daemon and its clients, from which the machine cannot be changed.

It has its own mount, network, process, IPC, UTS and cgroup namespaces, a root in memory and an empty environment. It
sees the machine's /usr and the folders that it is given, all read-only, and only its own part of each cgroup hierarchy.
A program with all capabilities could undo that, so only stand-ins get them (taming.py).
"""

import contextlib
import os
import secrets
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from pathlib import Path

from tests.deadlines import DEADLINE_S
from tests.support.engine import ROOT
from tests.support.servers.device_host import PROGRAMS, USUAL_NODES
from tests.support.servers.registry import TOOLS, tool

ADDRESS = "192.0.2.2"
CGROUPS = Path("/sys/fs/cgroup")
LIMITS = {"pids.max": 4000, "memory.limit_in_bytes": 6 << 30, "memory.max": 6 << 30}

_ENTER = """
for cgroup in $CGROUPS; do echo $$ >$cgroup/cgroup.procs; done
exec unshare --mount --net --pid --ipc --uts --cgroup --fork --kill-child --propagation private sh -ec "$@"
"""
_BOOT = f"""
mount -t tmpfs -o mode=755,size=4g root "$0"; cd "$0"
mkdir -p proc sys dev etc run srv root mnt var/lib; mkdir -m 1777 tmp; ln -s ../run var/run
for name in bin sbin lib lib64; do ln -s usr/$name $name; done
echo "$VISIBLE" | while read -r folder; do mkdir -p ".$folder"; mount --bind -o ro "$folder" ".$folder"; done
mount -t tmpfs -o mode=755 none .{PROGRAMS}
cp -a /etc/alternatives /etc/ld.so.cache /etc/protocols etc
echo root:x:0:0::/root:/bin/sh >etc/passwd; echo root:x:0: >etc/group
echo 127.0.0.1 localhost >etc/hosts; echo nameserver {ADDRESS} >etc/resolv.conf; hostname host

mount -t tmpfs -o mode=755 none dev; mkdir dev/pts dev/shm; mount -t tmpfs shm dev/shm
for name in {" ".join(USUAL_NODES)} fd stdin stdout stderr; do cp -a /dev/$name dev; done
mount -t devpts -o newinstance,ptmxmode=666,gid=5,mode=620 devpts dev/pts; mknod -m 666 dev/ptmx c 5 2

mount -t proc proc proc; mount -t sysfs -o ro sysfs sys
for name in sys sysrq-trigger irq bus; do [ ! -e proc/$name ] || mount --bind -o ro proc/$name proc/$name; done
mount --bind /proc/sys/net proc/sys/net  # It shows the namespace of the process that looks.
[ -e {CGROUPS}/cgroup.procs ] || mount -t tmpfs -o mode=755 tmpfs .{CGROUPS}
for cgroup in $CGROUPS; do mkdir -p .${{cgroup%/*}}; mount --bind $cgroup .${{cgroup%/*}}; done
pivot_root . mnt; umount -l /mnt; mount --make-rshared /
if [ -e {CGROUPS}/cgroup.procs ]; then  # With cgroup v2, only leaves can have processes.
    mkdir {CGROUPS}/init; xargs -n 1 <{CGROUPS}/cgroup.procs >{CGROUPS}/init/cgroup.procs 2>/dev/null || true
fi

ip link add eth0 type veth peer name far; ip address add {ADDRESS}/24 dev eth0
for link in lo eth0 far; do ip link set $link up; done
ip route add default via 192.0.2.1
cd "{ROOT}"; exec env -i PATH={PROGRAMS}:/usr/sbin:/usr/bin HOME=/root "$@"
"""


@contextlib.contextmanager
def isolated_host(command: Sequence[str], visible: Sequence[Path] = ()) -> Iterator[subprocess.Popen[bytes]]:
    """Run a command on a new host, with pipes for its input and output. The end of the block ends all its processes.

    Args:
        command: It runs in the root of this checkout.
        visible: Folders of the machine that it can read under the same names, besides this checkout and its tools.
    """
    folders = {Path("/usr"), Path(sys.base_prefix), Path(sys.prefix), ROOT, TOOLS.parents[1], *visible}
    with tempfile.TemporaryDirectory(prefix="corpus-host-") as root, _cgroups() as cgroups:
        environment = {
            "PATH": "/usr/sbin:/usr/bin:/sbin:/bin",
            "CGROUPS": " ".join(map(str, cgroups)),
            "VISIBLE": "\n".join(sorted({str(folder.resolve()) for folder in folders})),
        }
        words = ["sh", "-ec", _ENTER, "sh", _BOOT, root, tool("tini-static"), "--", *command]
        with subprocess.Popen(words, env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
            try:
                yield process
            finally:
                process.kill()


@contextlib.contextmanager
def _cgroups() -> Iterator[list[Path]]:
    """Keep a new cgroup in each hierarchy during the block."""
    name = f"corpus-host-{secrets.token_hex(4)}"
    hierarchies = [CGROUPS] if (CGROUPS / "cgroup.procs").exists() else list(filter(os.path.ismount, CGROUPS.iterdir()))
    with contextlib.ExitStack() as stack:
        for hierarchy in hierarchies:
            cgroup = hierarchy / name
            cgroup.mkdir()
            stack.callback(_remove_cgroup, cgroup)
            inherited = {file: hierarchy / file for file in ("cpuset.cpus", "cpuset.mems")}
            for file, value in (
                LIMITS | {file: at.read_text() for file, at in inherited.items() if at.exists()}
            ).items():
                if (cgroup / file).exists():
                    (cgroup / file).write_text(str(value))
        yield [hierarchy / name for hierarchy in hierarchies]


def _remove_cgroup(cgroup: Path) -> None:
    """Remove a cgroup with those below it, as soon as the kernel has ended their processes."""
    deadline = time.monotonic() + DEADLINE_S
    while cgroup.exists():
        assert time.monotonic() < deadline, f"{cgroup} is still in use"
        try:
            for folder, _, _ in os.walk(cgroup, topdown=False):
                os.rmdir(folder)
        except OSError:
            time.sleep(0.05)
