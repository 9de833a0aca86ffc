"""The labels that begin with `ishmael.`, which are instructions to the engine."""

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
"""On a service: the paths that its snapshots include at any size, and with a minus those that they leave out."""
ON_REPLACE = "on-replace"
"""The value that `ishmael.snapshot` had on a volume up to version 0.6. It is accepted and ignored."""
ON_EXEC_DISCONNECT_LABEL = "ishmael.on-exec-disconnect"
"""On a container: with `kill`, an exec is killed when its client disconnects."""
_OF_CONTAINERS = (
    HOLD_LABEL,
    KEEP_LABEL,
    ON_EXEC_DISCONNECT_LABEL,
    ON_UNHEALTHY_LABEL,
    SNAPSHOT_LABEL,
)
_OF_VOLUMES = (KEEP_LABEL, SNAPSHOT_LABEL)


def unknown_label_warnings(labels: Mapping[str, str], also_known: tuple[str, ...] = ()) -> Iterator[str]:
    """Yield a warning for each label of a container that looks like an instruction to the engine, but is unknown."""
    known = (*_OF_CONTAINERS, *also_known)
    for name in _unknown(labels, known):
        yield f"The label {name} has no effect. The engine's labels for containers are {', '.join(known)}."


def included_paths(labels: Mapping[str, str]) -> list[str]:
    """Return the paths that a container's label `ishmael.snapshot` asks to include in snapshots.

    They are paths inside the container. For the value `/data,-/media`, the result is `["/data"]`.
    """
    return [entry for entry in _snapshot_entries(labels) if not entry.startswith("-")]


def excluded_paths(labels: Mapping[str, str]) -> list[str]:
    """Return the paths that a container's label `ishmael.snapshot` asks to leave out of snapshots.

    They are written with a leading minus. For the value `/data,-/media`, the result is `["/media"]`.
    """
    return [entry.removeprefix("-") for entry in _snapshot_entries(labels) if entry.startswith("-")]


def _snapshot_entries(labels: Mapping[str, str]) -> list[str]:
    entries = (entry.strip() for entry in labels.get(SNAPSHOT_LABEL, "").split(","))
    return list(dict.fromkeys(posixpath.normpath(entry) for entry in entries if entry))


def check_volume_labels(labels: Mapping[str, str]) -> None:
    """Raise Rejected(INVALID) if a volume has an unknown label that begins with `ishmael.`.

    A container only gets a warning for that, but the API cannot return warnings when it creates a volume.
    """
    for name in _unknown(labels, _OF_VOLUMES):
        raise Rejected(Reason.INVALID, f"unknown label {name} for a volume: use {KEEP_LABEL}")


def _unknown(labels: Mapping[str, str], known: tuple[str, ...]) -> list[str]:
    return [name for name in labels if name.lower().startswith(PREFIX) and name not in known]
