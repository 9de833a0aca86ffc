"""An engine of an ordinary user. The user exists only in the mount namespace of the commands that run as it."""

import os
import stat
import subprocess
import sys
from pathlib import Path

from tests.support.engine import COMMAND_S, ROOT, Engine

USER, FIRST_SUBORDINATE = 54321, 3_000_000
_PREPARE = """
mount -t tmpfs -o mode=755 tmpfs "$0/private"; cd "$0/private"; mkdir etc project
cp "$0"/etc/* etc; mount -t overlay -o lowerdir=etc:/etc overlay /etc
mknod -m 666 tun c 10 200; mount --bind tun /dev/net/tun
mount --rbind "$1" project; mount --make-rshared /; cd project; shift; exec "$@"
"""


class RootlessEngine(Engine):
    """It uses the default paths below its user's home and runtime folder."""

    def __init__(self, *flags: str) -> None:
        super().__init__(*flags)
        self.group = USER
        """The primary group of the next commands."""
        self.mount_script = ""
        """Runs as root in the mount namespace of the next commands."""
        self.root.chmod(0o755)
        self.home, self.runtime = self.root / "home", self.root / "run"
        for folder in (self.home, self.runtime, self.root / "etc", self.root / "private"):
            folder.mkdir(stat.S_IRWXU)
            os.chown(folder, USER, USER)
        (self.root / "etc/passwd").write_text(f"root:x:0:0::/:\ncarol:x:{USER}:{USER}::{self.home}:\n")
        for name in ("subuid", "subgid"):
            (self.root / "etc" / name).write_text(f"carol:{FIRST_SUBORDINATE}:65536\n")
        self.data_root, self.exec_root = self.home / ".local/share/ishmael", self.runtime / "ishmael"
        self.socket = self.runtime / "docker.sock"
        python = Path(sys.executable)
        self.python = str(
            self.root / "private/project" / python.relative_to(ROOT) if ROOT in python.parents else python
        )

    def as_user(self, *command: str) -> list[str]:
        return [
            "nsenter", f"--net=/run/netns/{self.name}", "unshare", "-m", "--propagation", "slave",
            "sh", "-ec", self.mount_script + _PREPARE, str(self.root), str(ROOT),
            "setpriv", f"--reuid={USER}", f"--regid={self.group}", "--clear-groups", "env", "-i",
            "PATH=/usr/bin:/bin", f"HOME={self.home}", f"XDG_RUNTIME_DIR={self.runtime}", *command,
        ]  # fmt: skip

    def run(self, *command: str) -> subprocess.CompletedProcess[str]:
        return subprocess.run(self.as_user(*command), capture_output=True, text=True, check=False, timeout=COMMAND_S)

    def stop_with_supervisor(self) -> None:
        """End the engine and its supervisor, so that the next engine creates new namespaces and reads /etc again."""
        self.stop()
        self.end_supervisor()
        self.wait_for(lambda: not self.supervisors())

    def launch(self) -> subprocess.Popen[bytes]:
        command = self.as_user(self.python, "-m", "engine", "--rootless", *self.flags)
        with self.log.open("ab") as log:
            return subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
