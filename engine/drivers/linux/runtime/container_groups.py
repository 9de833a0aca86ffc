"""The cgroups of running containers: their paths, freezing, and new limits.

The supervisor creates and removes them (server/container_cgroups.py).
"""

import contextlib
import errno
import os
from collections.abc import Mapping
from typing import Any

import trio

from engine.drivers.linux.host.cgroups import HostFacts, with_current_block_weight
from engine.drivers.linux.runtime import cgroup_plan, limits, scope_plan, systemd
from engine.drivers.linux.runtime.start_errors import not_running
from engine.drivers.linux.supervisor import cgroups
from engine.lib.concurrency.keyed_tasks import KeyedLocks
from engine.lib.errors import DriverError

FREEZE_DEADLINE_S = 10.0
FREEZE_POLL_S = 0.005
EMPTY_DEADLINE_S = 2.0
EMPTY_POLL_S = 0.002
_FILES = trio.CapacityLimiter(4)


class ContainerGroups:
    """Changes the cgroups of running containers. `claims` is the folder in which the supervisor has a file for each."""

    def __init__(self, claims: str, facts: HostFacts) -> None:
        self._claims = claims
        self._paths: dict[str, str] = {}
        self._clearing = KeyedLocks()
        self.facts = facts

    def path(self, container_id: str) -> str:
        """Return a container's cgroup path below every root."""
        return self._paths.get(container_id, f"/docker/{container_id}")

    def refresh_facts(self, resources: Mapping[str, Any]) -> None:
        """Read those facts again that can change, if these limits depend on them."""
        if resources.get("blockIO"):
            self.facts = with_current_block_weight(self.facts)

    def learn(self, paths: Mapping[str, str]) -> None:
        self._paths |= paths

    def forget(self, container_id: str) -> None:
        self._paths.pop(container_id, None)

    async def claimed(self) -> dict[str, str]:
        """Return the cgroups that this engine's supervisors created and did not remove: container id -> path."""
        paths = await trio.to_thread.run_sync(_claimed, self._claims, limiter=_FILES)
        self._paths = paths | self._paths
        return paths

    async def set_frozen(self, container_id: str, *, frozen: bool) -> None:
        """Freeze or thaw a container, and return when all its processes have stopped or continue.

        With v1 the request may have to be repeated if a process was forking.

        Raises:
            DriverError: CONFLICT if the container does not run.
        """
        path = self.path(container_id)
        facts = self.facts
        if facts.version == 1:
            file = facts.mountpoint("freezer") + path + "/freezer.state"
            command = "FROZEN" if frozen else "THAWED"
            expected = command
            state_file = file
        else:
            file = facts.unified + path + "/cgroup.freeze"
            command = str(int(frozen))
            expected = f"frozen {int(frozen)}"
            state_file = facts.unified + path + "/cgroup.events"
        try:
            with trio.fail_after(FREEZE_DEADLINE_S):
                while True:
                    _write(file, command)
                    if expected in _read(state_file):
                        return
                    await trio.sleep(FREEZE_POLL_S)
        except (OSError, trio.TooSlowError) as error:
            if _is_gone(error):
                raise not_running("freeze", container_id) from error
            raise DriverError("freeze", f"cannot change the freezer of {container_id}: {error}") from error

    async def clear_delegated(self, container_id: str) -> None:
        """v1: kill and thaw the processes of a container that manages its own cgroups, and remove the empty ones.

        There can be so many that the supervisor, which has one thread for all containers, must not walk them.
        """
        path = self.path(container_id)
        async with self._clearing.hold(container_id):  # The last call of a run outlasts the others.
            if any(map(_exists, cgroup_plan.uncapped_directories(self.facts, path))):
                await trio.to_thread.run_sync(cgroups.kill, cgroup_plan.group_plan(self.facts, path, {}))
                delegated = cgroup_plan.group_plan(self.facts, path + cgroup_plan.DELEGATED, {})
                await trio.to_thread.run_sync(cgroups.remove, delegated)

    def is_frozen(self, container_id: str) -> bool:
        path = self.path(container_id)
        facts = self.facts
        try:
            if facts.version == 1:
                return "THAWED" not in _read(facts.mountpoint("freezer") + path + "/freezer.state")
            return "frozen 1" in _read(facts.unified + path + "/cgroup.events")
        except OSError:
            return False

    async def update(self, container_id: str, resources: Mapping[str, Any]) -> None:
        """Apply new limits (`linux.resources` of an OCI spec), all or none. Raises as `set_frozen`."""
        if not self.facts.has_cgroups:
            return  # the rules have discarded all limits, with warnings
        self.refresh_facts(resources)
        path = self.path(container_id)
        scope = scope_plan.Scope.at(path)
        if scope is not None:
            resources = scope_plan.rounded(resources)
        writes = cgroup_plan.limit_writes(self.facts, path, resources)
        try:
            undo = await trio.to_thread.run_sync(limits.apply, writes, limiter=_FILES)
            if scope is not None:
                await self._update_scope(scope, resources, undo)
                if not scope_plan.allows_holder(resources):
                    holder = cgroup_plan.group_plan(self.facts, f"{path}/{cgroups.HOLDER}", {})
                    await trio.to_thread.run_sync(cgroups.kill, holder, limiter=_FILES)
        except OSError as error:
            if _is_gone(error):
                raise not_running("update", container_id) from error
            message = f"{error.filename}: {error.strerror}" if error.filename else str(error.strerror)
            raise DriverError("update", message, errno=error.errno or 0) from error

    async def _update_scope(
        self, scope: scope_plan.Scope, resources: Mapping[str, Any], undo: list[cgroup_plan.Write]
    ) -> None:
        """Report the new limits to systemd. If that fails, the cgroup's old limits are restored, so that both agree."""
        try:
            await systemd.set_properties(scope, scope_plan.properties(resources, self.facts.block_weight))
        except DriverError:
            await trio.to_thread.run_sync(limits.apply, undo, limiter=_FILES)
            raise

    async def leave_scope(self, container_id: str) -> None:
        """Stop the scope of an ended container.

        systemd usually notices by itself that the scope is empty. It does not if the supervisor removed the cgroup
        first; then it would keep the unit and refuse the next start.
        """
        path = self.path(container_id)
        scope = scope_plan.Scope.at(path)
        if scope is not None and (systemd.is_known(scope) or _exists(self.facts.unified + path)):
            await _wait_until_empty(self.facts.unified + path)
            with contextlib.suppress(DriverError):
                await systemd.stop_scope(scope)

    async def leave_scope_if_empty(self, container_id: str) -> None:
        """Stop a scope that an earlier run has left, for example because systemd was being executed anew just then."""
        if _is_empty(self.facts.unified + self.path(container_id)):
            await self.leave_scope(container_id)


def _is_empty(directory: str) -> bool:
    try:
        return "populated 0" in _read(f"{directory}/cgroup.events")
    except OSError as error:
        return _is_gone(error)


async def _wait_until_empty(directory: str) -> None:
    """Wait briefly until the killed processes of a scope have left its cgroup, or the cgroup is gone.

    If systemd stops a scope that has processes, it waits for the kernel's notice that the cgroup is empty. That notice
    is lost if the supervisor removes the cgroup first. The unit then blocks the next start for 90 seconds.
    """
    with trio.move_on_after(EMPTY_DEADLINE_S):
        while True:
            if _is_empty(directory):
                return
            await trio.sleep(EMPTY_POLL_S)


def _claimed(folder: str) -> dict[str, str]:
    paths = {}
    for name in os.listdir(folder):
        # The supervisor may remove cgroups and their claims at the same time.
        with contextlib.suppress(FileNotFoundError), open(f"{folder}/{name}") as claim:
            paths[name] = claim.read() or f"/docker/{name}"
    return paths


def _is_gone(error: Exception) -> bool:
    """Whether the error means that the cgroup no longer exists.

    systemd removes an empty scope at once, possibly between opening a file and reading it.
    """
    return isinstance(error, OSError) and error.errno in (errno.ENOENT, errno.ENODEV)


def _exists(path: str) -> bool:
    return os.path.exists(path)


def _write(path: str, text: str) -> None:
    with open(path, "w") as file:
        file.write(text)


def _read(path: str) -> str:
    with open(path) as file:
        return file.read()
