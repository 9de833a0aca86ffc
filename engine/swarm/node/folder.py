"""`cluster/` below the data root: a node's keys, and for a manager the swarm's log.

It is removed when the node is in no swarm, unless somebody has put a log there. An engine without a swarm imports this
module too.
"""

import tempfile
from contextlib import suppress
from pathlib import Path

import trio

from engine.lib.errors import DriverError
from engine.lib.files import exists, is_directory, sync_path
from engine.lib.removal import remove_path

KEYS = "keys"
LOG = "events.db"
DISPOSABLE = "disposable"
"""While this file exists, the log is one that the engine is creating or giving up, and a start may delete it."""
FOREIGN_LOG = (
    "{} has the log of a swarm of which this node is not a manager. To restore that swarm, run `docker swarm init"
    " --force-new-cluster` on a node without a swarm, or `ishmaeld restore-swarm`. Otherwise move the folder away"
)


class SwarmFolder:
    """The folder, and the rules for when its log may be deleted."""

    def __init__(self, data_root: Path) -> None:
        self.path = data_root / "cluster"

    @property
    def foreign_log_message(self) -> str:
        return FOREIGN_LOG.format(self.path)

    @property
    def has_foreign_log(self) -> bool:
        """On a node that is no manager: whether there is a log that somebody else has put here."""
        return exists(self.path / LOG) and not exists(self.path / DISPOSABLE)

    def mark_disposable(self) -> None:
        """Allow the deletion of the log, also after a crash. Blocking. Raises DriverError."""
        try:
            if exists(self.path):
                (self.path / DISPOSABLE).touch()
                sync_path(self.path)
        except OSError as error:
            raise DriverError("give up the swarm's log", f"{self.path}: {error.strerror}") from error

    def unmark_disposable(self) -> None:
        (self.path / DISPOSABLE).unlink(missing_ok=True)

    def remove_log(self) -> None:
        """Remove the log of a worker, which may have been a manager. Blocking. Raises OSError."""
        for path in self.path.iterdir():
            if is_directory(path):
                with suppress(OSError):
                    remove_path(path)
            elif path.name not in (KEYS, DISPOSABLE):
                path.unlink(missing_ok=True)
        self.unmark_disposable()

    def set_aside(self, prefix: str) -> Path:
        """Move the folder into a new one in the data root, and return that. Blocking. Raises DriverError."""
        try:
            aside = Path(tempfile.mkdtemp(prefix=prefix, dir=self.path.parent))
            self.path.rename(aside / self.path.name)
        except OSError as error:
            raise DriverError("set the swarm's log aside", f"{self.path}: {error.strerror}") from error
        return aside

    async def remove(self) -> None:
        if exists(self.path):
            await trio.to_thread.run_sync(self.remove_log)  # first, so that no crash leaves it without its mark
        await trio.to_thread.run_sync(self._remove_keys_and_folder)

    def _remove_keys_and_folder(self) -> None:
        with suppress(OSError):  # The folder itself may be a mount or a link, and then stays.
            (self.path / KEYS).unlink(missing_ok=True)
            self.path.rmdir()
