"""Reports removed files that the sweeper cannot delete. Mounts among them are reported by mounts.py."""

from collections.abc import Callable, Sequence

from engine.aggregates.values.drift import Deviation, Difference
from engine.drivers.interfaces.drift import Ledger
from engine.lib import shell
from engine.lib.errors import DriverError


class LinuxTrashInspector:
    """See engine/drivers/interfaces/drift.py, Inspector."""

    def __init__(self, stuck_trashes: Callable[[], Sequence[str]]) -> None:
        self._stuck_trashes = stuck_trashes

    async def inspect(self, ledger: Ledger) -> Sequence[Difference]:
        details = "it has removed files that cannot be deleted, such as immutable ones"
        return [
            Difference(kind="trash", deviation=Deviation.WRONG, subject=trash, details=details)
            for trash in self._stuck_trashes()
        ]

    async def repair(self, difference: Difference, ledger: Ledger) -> None:
        raise DriverError("mend", shell.message(t"if the files may go, run `chattr -R -ia {difference.subject}`"))
