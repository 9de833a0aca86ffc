"""The labels that begin with `ishmael.`, which are instructions to the engine."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from engine.aggregates.values.container.dependencies import ON_UNHEALTHY_LABEL
from engine.aggregates.values.network.port_holds import HOLD_LABEL
from engine.aggregates.values.protection import KEEP_LABEL
from engine.errors import Reason, Rejected

PREFIX = "ishmael."
SNAPSHOT_LABEL = "ishmael.snapshot"
ON_REPLACE = "on-replace"
"""On a volume: take a snapshot before each update."""
SKIP = "skip"
"""On a container: start without that snapshot."""
_OF_CONTAINERS = (HOLD_LABEL, KEEP_LABEL, ON_UNHEALTHY_LABEL, SNAPSHOT_LABEL)
_OF_VOLUMES = (KEEP_LABEL, SNAPSHOT_LABEL)


def unknown_label_warnings(labels: Mapping[str, str]) -> Iterator[str]:
    """Yield a warning for each label of a container that looks like an instruction, but is none."""
    for name in _unknown(labels, _OF_CONTAINERS):
        yield f"The label {name} has no effect. The engine's labels for containers are {', '.join(_OF_CONTAINERS)}."
    if (value := labels.get(SNAPSHOT_LABEL, SKIP)) != SKIP:
        yield (
            f"The label {SNAPSHOT_LABEL}={value} has no effect on a container. "
            f"To get snapshots, give its volumes the label {SNAPSHOT_LABEL}={ON_REPLACE}."
        )


def check_volume_labels(labels: Mapping[str, str]) -> None:
    """Raise Rejected(INVALID) for a mistyped name, because the API has no warnings for a new volume."""
    for name in _unknown(labels, _OF_VOLUMES):
        raise Rejected(Reason.INVALID, f"unknown label {name} for a volume: use {' or '.join(_OF_VOLUMES)}")


def _unknown(labels: Mapping[str, str], known: tuple[str, ...]) -> list[str]:
    return [name for name in labels if name.lower().startswith(PREFIX) and name not in known]
