"""The labels that begin with `ishmael.`, which are instructions to the engine."""

from __future__ import annotations

import enum
import posixpath
from collections.abc import Iterator, Mapping

from engine.aggregates.values.container.dependencies import ON_UNHEALTHY_LABEL
from engine.aggregates.values.network.port_holds import HOLD_LABEL
from engine.aggregates.values.protection import KEEP_LABEL
from engine.lib.errors import Reason, Rejected

PREFIX = "ishmael."
SOURCE_LABEL = "org.opencontainers.image.source"
VERSION_LABEL = "org.opencontainers.image.version"
SNAPSHOT_LABEL = "ishmael.snapshot"
ON_REPLACE = "on-replace"
"""On a volume: take a snapshot before each update."""
ALL = "all"
"""On a container: take that snapshot of all its volumes."""
SKIP = "skip"
"""On a container: start without that snapshot."""
ON_FAILED_UPDATE_LABEL = "ishmael.on-failed-update"
ON_EXEC_DISCONNECT_LABEL = "ishmael.on-exec-disconnect"
"""On a container: with `kill`, an exec is killed when its client disconnects."""
_OF_CONTAINERS = (
    HOLD_LABEL,
    KEEP_LABEL,
    ON_EXEC_DISCONNECT_LABEL,
    ON_FAILED_UPDATE_LABEL,
    ON_UNHEALTHY_LABEL,
    SNAPSHOT_LABEL,
)
_OF_VOLUMES = (KEEP_LABEL, SNAPSHOT_LABEL)


class OnFailedUpdate(enum.Enum):
    """The values of the label `ishmael.on-failed-update`. If a project has several, the last of these counts."""

    NONE = "none"
    ROLLBACK = "rollback"
    ROLLBACK_WITH_DATA = "rollback-with-data"


def on_failed_update(labels: Mapping[str, str]) -> OnFailedUpdate:
    """Return the value of a container's label `ishmael.on-failed-update`.

    A container from before the label was validated may have an unknown value, which counts as NONE.
    """
    return next(
        (each for each in OnFailedUpdate if each.value == labels.get(ON_FAILED_UPDATE_LABEL)), OnFailedUpdate.NONE
    )


def unknown_label_warnings(labels: Mapping[str, str], also_known: tuple[str, ...] = ()) -> Iterator[str]:
    """Yield a warning for each label of a container that looks like an instruction to the engine, but is unknown."""
    known = (*_OF_CONTAINERS, *also_known)
    for name in _unknown(labels, known):
        yield f"The label {name} has no effect. The engine's labels for containers are {', '.join(known)}."


def marked_paths(labels: Mapping[str, str]) -> list[str]:
    """Return what a container's label `ishmael.snapshot` marks: paths in the container, or `ALL`."""
    return [entry for entry in _snapshot_entries(labels) if not entry.startswith("-")]


def excluded_paths(labels: Mapping[str, str]) -> list[str]:
    """Return the paths that a container's label `ishmael.snapshot` excludes, as `-PATH`."""
    return [entry.removeprefix("-") for entry in _snapshot_entries(labels) if entry.startswith("-")]


def _snapshot_entries(labels: Mapping[str, str]) -> list[str]:
    entries = (entry.strip() for entry in labels.get(SNAPSHOT_LABEL, "").split(","))
    return list(dict.fromkeys(posixpath.normpath(entry) for entry in entries if entry not in ("", SKIP)))


def check_volume_labels(labels: Mapping[str, str]) -> None:
    """Raise Rejected(INVALID) for a mistyped name, because the API has no warnings for a new volume."""
    for name in _unknown(labels, _OF_VOLUMES):
        raise Rejected(Reason.INVALID, f"unknown label {name} for a volume: use {' or '.join(_OF_VOLUMES)}")


def _unknown(labels: Mapping[str, str], known: tuple[str, ...]) -> list[str]:
    return [name for name in labels if name.lower().startswith(PREFIX) and name not in known]
