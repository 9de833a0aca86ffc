"""An engine of root in a user namespace, as in an unprivileged LXC guest."""

import os
import subprocess
from pathlib import Path

from tests.support.engine import COMMAND_S, ROOT, Engine
from tests.support.processes import parents
from tests.support.servers.fork_server import PYTHON


class GuestEngine(Engine):
    """Runs in the namespaces of `unshare -Urnmpf --mount-proc`, which last until `close`."""

    def __init__(self, preparation: str = "", *, outside: str = "", cgroup: Path | None = None) -> None:
        """Create the guest.

        Args:
            preparation: A script that runs in it.
            outside: A script that its host runs before, in a mount namespace. The guest cannot undo those mounts.
            cgroup: A cgroup of version 2, which becomes the top of its cgroup namespace.
        """
        super().__init__()
        script = f"ip link set lo up\nmount --make-rshared /\n{preparation}\necho ready\nexec tini cat"
        if cgroup is not None:
            outside += f"\necho $$ > {cgroup}/cgroup.procs"
        host = ["unshare", "--mount", "sh", "-ec", f'{outside}\nexec "$@"', "sh"]
        guest = ["unshare", "-Urnmpf", "--mount-proc", *(["--cgroup"] if cgroup else []), "sh", "-ec", script]
        self._guest = subprocess.Popen([*host, *guest], stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        assert self._guest.stdout is not None
        assert self._guest.stdout.readline(), "the guest could not be set up"
        target = f"--target={_child_of(self._guest.pid)}"
        self._enter = ["nsenter", target, "-U", "-n", "-m", "-p", "--preserve-credentials", f"--wdns={ROOT}"]
        if cgroup is not None:
            # unshare and nsenter stay outside the pid namespace, where the guest could not move them.
            (cgroup / "helpers").mkdir()
            (cgroup / "helpers/cgroup.procs").write_text(str(self._guest.pid))
            join = f'echo $$ > {cgroup}/helpers/cgroup.procs; exec "$@"'
            self._enter = ["sh", "-ec", join, "sh", *self._enter, "--cgroup"]

    def in_namespace(self, *command: str, check: bool = True) -> subprocess.CompletedProcess[str]:
        return subprocess.run([*self._enter, *command], capture_output=True, text=True, check=check, timeout=COMMAND_S)

    def launch(self) -> subprocess.Popen[bytes]:
        command = [*self._enter, *PYTHON, "-m", self.module, *self.arguments]
        with self.log.open("ab") as log:
            return subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log)

    def _end(self, number: int) -> int:
        """Signal the engine itself, because nsenter does not pass signals on."""
        assert self.process is not None
        os.kill(_child_of(self.process.pid), number)
        status = self.process.wait(COMMAND_S)
        self.process = None
        return status

    def close(self) -> None:
        try:
            super().close()
        finally:
            self._guest.communicate()


def _child_of(pid: int) -> int:
    (child,) = (child for child, parent in parents().items() if parent == pid)
    return child
