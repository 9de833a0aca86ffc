"""Reports that the data root's disk is nearly full, and what takes the most space on it.

It is reported as a condition (an entry in the engine's list of current problems), and as an event for `replay why`.
"""

import contextlib
import logging
from collections.abc import Iterator, Sequence
from pathlib import Path

import trio

from engine.aggregates.decider import Cause
from engine.aggregates.system.daemon import DiskUser, ReportDiskFilled
from engine.aggregates.values.condition import Condition, Severity
from engine.config.daemon import DaemonConfig
from engine.drivers.interfaces.storage import DiskSpace
from engine.eventlog.disk_space import keep_reserve
from engine.eventlog.store import StateStore
from engine.lib import shell
from engine.lib.errors import DriverError
from engine.lib.gocompat.units import human_size
from engine.operations.disk.reclaim import SpaceReclaimer
from engine.operations.disk.watch import DiskWatch
from engine.operations.disk_usage import Sizes
from engine.planning.disk import protected_sizes
from engine.planning.image.sizes import stored_bytes

logger = logging.getLogger("ishmael")
CAUSE = Cause(actor="reactor:engine", correlation="disk")
USERS_MAX = 3
OTHER_FILES = "files other than images, containers and volumes"
LOW_SHARE = 0.02
LOW_BYTES_MAX = 1 << 30
SIZES_VALID_S = 3600.0
PAUSE_S_MIN = 10.0
PAUSE_FACTOR = 20
"""Measuring walks whole trees, so the pause before the next measurement is this multiple of the last one's duration."""


def low_space_bytes(disk: DiskSpace) -> float:
    """Return the free space below which a disk is nearly full."""
    return min(LOW_SHARE * disk.total, LOW_BYTES_MAX)


class DiskAlarm:
    """Warns that the data root's disk is nearly full, with the condition `disk` and the event `DiskFilled`."""

    def __init__(
        self, store: StateStore, config: DaemonConfig, watch: DiskWatch, reclaimer: SpaceReclaimer, sizes: Sizes
    ) -> None:
        self._store = store
        self._config = config
        self._watch = watch
        self._reclaimer = reclaimer
        self._sizes = sizes
        self._largest: Sequence[DiskUser] | None = None
        """None until the present shortage is measured."""

    def conditions(self) -> Iterator[Condition]:
        """Yield the current problems of the data root's disk, such as too little free space or no free inodes."""
        config = self._config
        root = config.data_root
        disk = self._watch.disk
        if self._watch.error:
            cause = f"the free space of {root} cannot be read: {self._watch.error}"
            yield Condition(
                kind="probe", subject="disk", severity=Severity.WARNING, cause=cause, remedy="Check the disk."
            )
        if disk is None:
            return
        severity = Severity.ERROR
        if disk.free < low_space_bytes(disk):
            cause = f"the disk of {root} is nearly full: {disk.free >> 20} MiB are free"
        elif disk.is_out_of_inodes:
            cause = f"the disk of {root} has no free inodes"
        elif self._reclaimer.is_exhausted and self._largest is not None:
            severity = Severity.WARNING
            cause = (
                f"the disk of {root} has {disk.free >> 20} MiB free, less than keep-free ({config.disk.keep_free}), "
                "and the engine has nothing left to free"
            )
        else:
            return
        if self._largest:
            users = ", ".join(f"{user.what} ({human_size(user.size)})" for user in self._largest)
            cause += f"; most is taken by {users}"
        # Not `docker system prune`: it deletes stopped containers, which undo cannot keep on a full disk.
        remedy = (
            "`docker system df` shows what takes the space. "
            "`docker builder prune` and `docker image prune` remove the build cache and unused images without a name."
        )
        if self._largest and self._largest[0].what == OTHER_FILES:
            remedy = f"Look for the files of other programs with `du -x`. {remedy}"
        yield Condition(kind="disk", subject=root, severity=severity, cause=cause, remedy=remedy)

    async def run(self) -> None:
        """Check each new reading of the free space, and record `DiskFilled` if it is too low. Runs until cancelled.

        The event is recorded once per shortage. A shortage ends when the free space exceeds twice `low_space_bytes`.
        """
        data_root = Path(self._config.data_root)
        is_recorded = False
        measured_at = pause_s = 0.0
        measured_targets: dict[str, int] = {}
        await trio.to_thread.run_sync(keep_reserve, data_root)
        while True:
            disk = await self._watch.next_reading()
            is_low = disk.free < low_space_bytes(disk)
            if is_recorded and disk.free > 2 * low_space_bytes(disk):
                with contextlib.suppress(DriverError):
                    await trio.to_thread.run_sync(keep_reserve, data_root)
                    is_recorded = False
            if not (is_low or self._reclaimer.is_exhausted):
                self._largest = None
                continue
            began = trio.current_time()
            # The replacement of a container moves its files to a rollback target, for which the remedy is another.
            targets = protected_sizes(self._store.views)
            is_new = self._largest is None or (is_low and not is_recorded) or targets != measured_targets
            if began - measured_at < (pause_s if is_new else SIZES_VALID_S):
                continue
            self._largest = await self._measure(disk)
            measured_targets = targets
            measured_at = trio.current_time()
            pause_s = max(PAUSE_S_MIN, PAUSE_FACTOR * (measured_at - began))
            if is_low and not is_recorded:
                is_recorded = await self._record(disk, self._largest)

    async def _record(self, disk: DiskSpace, largest: Sequence[DiskUser]) -> bool:
        """Append that the disk is nearly full, and return whether the log had room for it."""
        store = self._store
        report = ReportDiskFilled(
            engine_id=store.engine_id, at=store.clock.now_ns(), free_bytes=disk.free, largest=tuple(largest)
        )
        try:
            await store.log.execute(report, cause=CAUSE)
        except DriverError:
            return False
        logger.warning(
            "the disk of %s is nearly full; `docker why` shows what uses the most space", self._config.data_root
        )
        return True

    async def _measure(self, disk: DiskSpace) -> Sequence[DiskUser]:
        """Return the largest users of the disk, of those that can be measured."""
        views = self._store.views
        sizes = {"images": stored_bytes(*views.images)}
        sizes |= {f"snapshot {state.reference}": state.size_bytes for state in views.snapshots}
        for name, size in protected_sizes(views).items():
            sizes[shell.message(t"the rollback target of {name}, which `docker rollback --forget {name}` deletes")] = (
                size
            )
        with contextlib.suppress(DriverError):
            sizes |= {f"volume {state.name}": size for state, size in await self._sizes.volumes()}
        with contextlib.suppress(DriverError):
            containers = await self._sizes.containers()
            sizes |= {f"the files of container {state.name}": size for state, size in containers}
            outputs = await self._sizes.outputs((state for state, _ in containers))
            sizes |= {f"the log of container {s.name}": outputs.get(s.container_id, 0) for s, _ in containers}
        if (rest := disk.total - disk.free - sum(sizes.values())) > max(sizes.values()):
            sizes[OTHER_FILES] = rest
        users = (DiskUser(what=what, size=size) for what, size in sizes.items() if size >= 1 << 20)
        return sorted(users, key=lambda user: -user.size)[:USERS_MAX]
