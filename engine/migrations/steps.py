"""The list of migrations, and the function that applies those which a log or a data root still needs.

The log and the data root each have a version, because `ishmaeld restore` can put an old log into a new data root. A
step's place in its list is the version to which it leads, so steps are only ever appended. A change in the fields of an
event needs no step, but an upcaster (eventlog/upcasters.py). A swarm's log has the version of the swarm's protocol.
"""

import logging
from collections.abc import Awaitable, Callable
from pathlib import Path

import trio

from engine.aggregates.catalog import LOG_FORMAT
from engine.aggregates.decider import Cause, Command
from engine.aggregates.system.log_format import KEY, RecordLogVersion
from engine.eventlog.store import StateStore
from engine.lib.errors import DriverError, LogDamaged
from engine.migrations import data_root, deployments, images
from engine.version import LOG_VERSION

logger = logging.getLogger("ishmael")
CAUSE = Cause(actor="reactor:engine", correlation="start-up")

LOG_STEPS: tuple[Callable[[StateStore], Awaitable[list[Command]]], ...] = (
    images.separate_names,
    deployments.end_deployments,
)
"""Each returns commands, which are committed in one transaction with the new version."""
DATA_ROOT_STEPS: tuple[Callable[[Path], None], ...] = (
    data_root.delete_unused_files,
    data_root.move_etc_files,
)
"""Each is repeated after a crash or an error. The engine runs without them, so that a failed disk cannot stop it."""


async def migrate(store: StateStore, root: Path) -> None:
    """Apply the missing steps. Call it before the drivers and the reactors start.

    Raises:
        DriverError: The log cannot be read or written.
    """
    await _migrate_log(store)
    try:
        await trio.to_thread.run_sync(_migrate_data_root, root)
    except OSError as error:
        logger.warning("cannot migrate the data root; the next start tries again: %s", error)


def check_log_version(store: StateStore) -> None:
    """Raise LogDamaged if a later release has migrated the log. The engine then only reads it."""
    if (version := _log_version(store)) > LOG_VERSION:
        raise LogDamaged("open the log", f"it has version {version}")


def _log_version(store: StateStore) -> int:
    return store.log.state(LOG_FORMAT, KEY).version


async def _migrate_log(store: StateStore) -> None:
    present = _log_version(store)
    for version, step in enumerate(LOG_STEPS[present:], present + 1):
        if commands := await step(store):
            await store.log.execute(RecordLogVersion(version=version), *commands, cause=CAUSE)
            logger.info("the log was migrated to version %d", version)
    try:
        await store.log.execute(RecordLogVersion(version=len(LOG_STEPS)), cause=CAUSE)
    except DriverError as error:  # The engine must start on a full disk too, and nothing is left to convert.
        logger.warning("cannot record the version of the log: %s", error.message)


def _migrate_data_root(root: Path) -> None:
    present = data_root.read_version(root)
    for step in DATA_ROOT_STEPS[present:]:
        step(root)
    if present < len(DATA_ROOT_STEPS):
        data_root.write_version(root, len(DATA_ROOT_STEPS))
