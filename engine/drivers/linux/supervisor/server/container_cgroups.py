"""The cgroups of containers: claimed before they are created, and removed when they are no longer needed.

Claims are files in `<exec-root>/groups`. Two engines on one host can use the same parent cgroup, and neither may take
the other's containers for orphans. The claim of a container without a cgroup (rootless) names its first process.
"""

import os
import signal
import sys

from .. import cgroups, kernel

TYPE_CHECKING = False
if TYPE_CHECKING:
    from ..protocol.plans import GroupPlan


JOIN_FILES_KEPT = 16


class ContainerCgroups:
    """The cgroups that this supervisor must remove, by container. `directory` has their claims."""

    def __init__(self, directory: str) -> None:
        self._directory = directory
        self._join_files: dict[str, tuple[int, ...]] = {}
        self._live: dict[str, GroupPlan] = {}
        self._dying: dict[str, GroupPlan] = {}

    def __bool__(self) -> bool:
        """Whether a cgroup is not removed yet."""
        return bool(self._live or self._dying)

    def create(self, container_id: str, group: GroupPlan) -> None:
        """Create a cgroup. Raises OSError after it has requested the removal of what was created."""
        self.claim(container_id, group)
        try:
            cgroups.create(group)
        except BaseException:
            self.discard(container_id)
            raise

    def claim(self, container_id: str, group: GroupPlan) -> None:
        """Record that this supervisor must remove a cgroup, also if another runtime creates it."""
        dying = self._dying.pop(container_id, None)
        if dying is not None:
            cgroups.remove(dying)  # a start right after a forget must not inherit the old counters
        self._live[container_id] = group
        if group["trees"]:
            try:
                with open(f"{self._directory}/{container_id}", "wb") as claim:
                    claim.write(os.fsencode(group["trees"][0]["path"]))
            except OSError:  # A full disk leaves an empty file.
                self.discard(container_id)
                raise

    def claim_process(self, container_id: str, pid: int) -> None:
        """Record the first process of a container without a cgroup, so that the next supervisor can kill it."""
        try:
            with open(f"{self._directory}/{container_id}", "wb") as claim:
                claim.write(_identity(pid))
        except OSError as error:  # the container runs, so its start must not fail
            print(f"cannot claim {container_id}: {error}", file=sys.stderr, flush=True)

    def join_files(self, container_id: str) -> tuple[int, ...]:
        """Return descriptors of the files with which a process joins a cgroup.

        They stay open for the most recently used containers, because execs often come in series. Raises OSError.
        """
        join_files = self._join_files.pop(container_id, None)
        if join_files is None:
            if len(self._join_files) >= JOIN_FILES_KEPT:
                self._close_join_files(next(iter(self._join_files)))
            opened: list[int] = []
            try:
                for path in self._live[container_id]["join"]:
                    opened.append(os.open(path, os.O_WRONLY | os.O_CLOEXEC))
            except OSError:
                for fd in opened:
                    os.close(fd)
                raise
            join_files = tuple(opened)
        self._join_files[container_id] = join_files
        return join_files

    def _close_join_files(self, container_id: str) -> None:
        for fd in self._join_files.pop(container_id, ()):
            os.close(fd)

    def discard(self, container_id: str, orphan: GroupPlan | None = None) -> None:
        """Kill what is left in the cgroup and remove it, now or in a later `sweep`.

        `orphan` is used if this supervisor does not know the container: an earlier one has created its cgroup.
        """
        self._close_join_files(container_id)
        group = self._live.pop(container_id, orphan)
        if group and group["trees"]:
            cgroups.kill(group)
            self._dying[container_id] = group
        elif group:
            kill_first_process(f"{self._directory}/{container_id}")
            self._dying[container_id] = group

    def discard_all(self) -> None:
        for container_id in list(self._live):
            self.discard(container_id)

    def sweep(self) -> bool:
        """Remove cgroups. Returns True when none is left."""
        for container_id, group in list(self._dying.items()):
            if cgroups.remove(group):
                del self._dying[container_id]
                claim = f"{self._directory}/{container_id}"
                if os.path.exists(claim):
                    os.unlink(claim)
        return not self._dying


def kill_first_process(claim: str) -> None:
    """Kill the process of `claim_process` if it still runs, and its pid namespace with it."""
    try:
        with open(claim, "rb") as file:
            recorded = file.read()
        pid = int(recorded.partition(b" ")[0])
        pidfd = kernel.pidfd_open(pid)  # before the check, so that the signal goes to the process that was checked
        try:
            if _identity(pid) == recorded:
                kernel.pidfd_send_signal(pidfd, signal.SIGKILL)
        finally:
            os.close(pidfd)
    except OSError, ValueError:
        return


def _identity(pid: int) -> bytes:
    """Return the pid with its start time and the boot id, which together are never reused."""
    with open("/proc/sys/kernel/random/boot_id", "rb") as boot:
        return b"%d %b %b" % (pid, kernel.status_fields(pid).get(22, b""), boot.read())
