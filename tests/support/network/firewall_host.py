"""An engine on a host of its own that has iptables, ufw, firewalld and fail2ban.

The host is a mount namespace in which the unpacked packages lie over /usr and /etc, with its own /run and system bus.
Nothing is installed on the machine, and the programs see only the engine's network namespace.
"""

import contextlib
import subprocess
import sys
from collections.abc import Iterator

import pytest

from tests.support.engine import ROOT, Engine

PACKAGES = ROOT / ".tools" / "firewalls"
_SET_UP = """
set -e
mkdir "$1/etc" "$1/etc-work"
mount -t overlay overlay -o "lowerdir=$0/usr:/usr" /usr
mount -t overlay overlay -o "lowerdir=$0/etc:/etc,upperdir=$1/etc,workdir=$1/etc-work" /etc
mount -t tmpfs run /run
mount -t tmpfs log /var/log
for folder in kernel vm fs; do mount --bind -o ro /proc/sys/$folder /proc/sys/$folder; done
mount --make-rshared /
mkdir /run/dbus
exec dbus-daemon --config-file="$1/bus.conf" --nofork --print-address
"""
_BUS = """<busconfig>
  <listen>unix:path=/run/dbus/system_bus_socket</listen>
  <policy context="default"><allow own="*"/><allow send_destination="*"/><allow receive_sender="*"/></policy>
</busconfig>
"""


class FirewallHost(Engine):
    """`in_namespace` runs a command on that host."""

    _bus: subprocess.Popen[bytes] | None = None
    """It also holds the mount namespace."""

    def __init__(self, *flags: str) -> None:
        if not PACKAGES.is_dir():
            pytest.skip("no ufw and firewalld: run scripts/fetch-tools.sh")
        super().__init__(*flags)
        (self.root / "bus.conf").write_text(_BUS)
        unshare = ["nsenter", f"--net=/run/netns/{self.name}", "unshare", "--mount", "--propagation", "private"]
        self._bus = subprocess.Popen([*unshare, "sh", "-c", _SET_UP, PACKAGES, self.root], stdout=subprocess.PIPE)
        assert self._bus.stdout is not None
        with self._bus.stdout as address:
            assert address.readline(), "the host could not be set up"

    def command(self, *command: str) -> list[str]:
        assert self._bus is not None
        return ["nsenter", "-t", str(self._bus.pid), "--net", "--mount", f"--wdns={ROOT}", *command]

    def in_namespace(self, *command: str, check: bool = True) -> subprocess.CompletedProcess[str]:
        if self._bus is None:
            return super().in_namespace(*command, check=check)
        result = subprocess.run(self.command(*command), capture_output=True, text=True, timeout=120, check=False)
        assert not (check and result.returncode), result
        return result

    def launch(self) -> subprocess.Popen[bytes]:
        command = self.command(sys.executable, "-m", self.module, *self.arguments)
        with self.log.open("ab") as log:
            return subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log)

    def maintain(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        """Run `ishmaeld doctor` or `ishmaeld teardown`."""
        return self.in_namespace(sys.executable, "-m", "engine", *arguments, *self.arguments, check=False)

    @contextlib.contextmanager
    def firewalld(self) -> Iterator[None]:
        """Run firewalld with its stock configuration during the block."""
        with subprocess.Popen(self.command("firewalld", "--nofork", "--nopid")) as daemon:
            try:
                self.wait_for(lambda: self.in_namespace("firewall-cmd", "--state", check=False).returncode == 0, 120)
                yield
            finally:
                daemon.terminate()

    def close(self) -> None:
        try:
            super().close()
        finally:
            if self._bus is not None:
                self._bus.kill()
                self._bus.wait()
