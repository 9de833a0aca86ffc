"""A host with made-up devices and stand-ins for NVIDIA's programs, which exist only in its mount namespace."""

import contextlib
import json
import os
import shutil
import stat
import struct
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from tests.support.engine import ROOT
from tests.support.servers.registry import tool

PROGRAMS = "/usr/local/sbin"
CDI_FOLDER = "/srv/cdi"
ZERO = os.makedev(1, 5)
VIDEO_GROUP = 44
USUAL_NODES = ("null", "zero", "full", "random", "urandom", "tty")
MADE_UP_NODES = ("ttyUSB0", "net/tun", "dri/card0", "dri/renderD128", "nvidia0")
"""Each is /dev/zero under another name."""
ACL = "system.posix_acl_access"
_ACL_ENTRIES = ((0x01, 6, -1), (0x02, 6, 1000), (0x04, 6, -1), (0x10, 6, -1), (0x20, 0, -1))
"""The tag, permissions and id of each entry of `u::rw,u:1000:rw,g::rw,m::rw,o::-`, as a desktop's login sets it."""

_SET_UP = f"""
mount -t tmpfs none /srv
mkdir /srv/dev
mount -t tmpfs -o mode=755 none /srv/dev
for name in {" ".join(USUAL_NODES)} ptmx fd stdin stdout stderr; do cp -a /dev/$name /srv/dev; done
for name in pts shm; do mkdir /srv/dev/$name; mount --bind /dev/$name /srv/dev/$name; done
mount --move /srv/dev /dev
rmdir /srv/dev
mount -t tmpfs -o mode=755 none {PROGRAMS}
mount --make-rshared /
echo ready
exec cat
"""

HOOK = """
import json, os, sys
state = json.load(sys.stdin)
config = json.load(open(state["bundle"] + "/config.json"))
variables = dict(variable.split("=", 1) for variable in config["process"]["env"])
if sys.argv[1] == "prestart" and variables.get("NVIDIA_VISIBLE_DEVICES"):
    node = f"/proc/{state['pid']}/root{config['root']['path']}/dev/nvidia0"
    if not os.path.exists(node):
        os.mknod(node, 0o20644, os.makedev(1, 5))
"""
"""Like `nvidia-container-runtime-hook`, it adds the GPU before the container enters its root."""

WRAPPER = """
import json, os, sys
if "create" in sys.argv:
    path = sys.argv[sys.argv.index("--bundle") + 1] + "/config.json"
    config = json.load(open(path))
    config["linux"].setdefault("devices", []).append({"path": "/dev/nvidia0", "type": "c", "major": 1, "minor": 5})
    json.dump(config, open(path, "w"))
os.execvp("runc", ["runc", *sys.argv[1:]])
"""
"""Like `nvidia-container-runtime`, it changes the configuration only for the command `create`."""


class DeviceHost:
    """A mount namespace with its own /dev, /srv and /usr/local/sbin. The last has runc."""

    def __init__(self, pid: int) -> None:
        self._root = Path(f"/proc/{pid}/root")
        self.enter = ("nsenter", f"--target={pid}", "--mount", f"--wdns={ROOT}")
        """The prefix of a command that runs on this host."""

    def path(self, path: str) -> Path:
        """Return where tests find a path of this host."""
        return self._root / path.lstrip("/")

    def reset(self) -> None:
        """Remove the programs and CDI specifications of a test, and make the devices and /srv/data anew."""
        for entry in (*self.path("/srv").iterdir(), *self.path(PROGRAMS).glob("*-*")):
            _remove(entry)
        self.path(CDI_FOLDER).mkdir()
        self.reset_devices()

    def reset_devices(self) -> None:
        """Make the devices and /srv/data anew."""
        for entry in (*self.path("/dev").iterdir(), *self.path("/srv").glob("data")):
            if entry.name not in (*USUAL_NODES, "ptmx", "fd", "stdin", "stdout", "stderr", "pts", "shm"):
                _remove(entry)
        for name in MADE_UP_NODES:
            node = self.path(f"/dev/{name}")
            node.parent.mkdir(exist_ok=True)
            os.mknod(node, stat.S_IFCHR, ZERO)
            os.chown(node, 0, VIDEO_GROUP)
            node.chmod(0o660)
        acl = struct.pack("<I", 2) + b"".join(struct.pack("<HHi", *entry) for entry in _ACL_ENTRIES)
        os.setxattr(self.path("/dev/dri/card0"), ACL, acl)
        self.path("/dev/serial/by-id").mkdir(parents=True)
        self.path("/dev/serial/by-id/stick").symlink_to("../../ttyUSB0")
        self.path("/srv/data").mkdir()
        self.path("/srv/data/f").write_text("of the host")

    def install(self, name: str, source: str = "") -> None:
        """Install a program in Python."""
        program = self.path(f"{PROGRAMS}/{name}")
        program.write_text(f"#!{os.path.realpath(sys.executable)} -IS\n{source}")
        program.chmod(0o755)

    def specify_gpu(self, names: tuple[str, ...] = ("0", "all"), **edits: Any) -> None:
        """Write a CDI specification of GPUs. By default each has /dev/nvidia0, and a hook."""
        edits = {
            "deviceNodes": [{"path": "/dev/nvidia0"}],
            "hooks": [{"hookName": "createContainer", "path": "/bin/true"}],
            **edits,
        }
        devices = [{"name": name, "containerEdits": edits} for name in names]
        document = {"cdiVersion": "0.7.0", "kind": "nvidia.com/gpu", "devices": devices}
        self.path(f"{CDI_FOLDER}/gpu.json").write_text(json.dumps(document))

    def files(self) -> dict[str, dict[str, object]]:
        """Describe each file in /dev and /srv, with all that replacing it would change."""
        described = {}
        for top in ("dev", "srv"):
            for folder, folders, names in os.walk(self._root / top):
                folders[:] = [name for name in folders if name not in ("pts", "shm", "fd")]
                for path in (Path(folder, name) for name in (*folders, *names)):
                    described[f"/{path.relative_to(self._root)}"] = _describe(path)
        return described


def _describe(path: Path) -> dict[str, object]:
    status = path.lstat()
    has_acl = not stat.S_ISLNK(status.st_mode) and ACL in os.listxattr(path)
    return {
        "mode": stat.filemode(status.st_mode),
        "device": status.st_rdev,
        "inode": status.st_ino,
        "owner": f"{status.st_uid}:{status.st_gid}",
        "acl": os.getxattr(path, ACL).hex() if has_acl else "",
    }


def _remove(path: Path) -> None:
    if path.is_dir() and not path.is_symlink():
        shutil.rmtree(path)
    else:
        path.unlink()


@contextlib.contextmanager
def device_host() -> Iterator[DeviceHost]:
    """Keep a host during the block."""
    command = ["unshare", "--mount", "--propagation=slave", "sh", "-ec", _SET_UP]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as holder:
        assert holder.stdout is not None
        assert holder.stdout.readline(), "the host could not be set up"
        host = DeviceHost(holder.pid)
        shutil.copy(tool("runc"), host.path(PROGRAMS))
        host.reset()
        yield host
