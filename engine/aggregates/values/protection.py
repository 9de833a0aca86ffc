"""The labels that protect a container or a volume from removal, or exempt it from undo."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from engine.lib.errors import Reason, Rejected

KEEP_LABEL = "ishmael.keep"
ORCHESTRATOR_LABELS = ("io.kubernetes.pod.uid", "com.hashicorp.nomad.alloc_id")
"""Undo does not keep containers with one of these."""
_OFF = frozenset({"false", "0", "no"})


def is_protected(labels: Mapping[str, str] | None) -> bool:
    """Return whether the label is set. An unknown value protects, so that a typing error loses no data."""
    return (labels or {}).get(KEEP_LABEL, "false").lower() not in _OFF


def protection_error(kind: str, name: str, services: Sequence[str] = ()) -> Rejected:
    """Return the error for the removal of a protected `container` or `volume`.

    `services` are the Compose services whose label protects the volume, if it is not the volume's own label.
    """
    owner = f" of service {services[-1]}" if services else ""
    return Rejected(
        Reason.FORBIDDEN,
        f'cannot remove {kind} "{name}": it is protected by the label {KEEP_LABEL}{owner}; '
        f"to remove it anyway, run `docker {kind} prune --filter protected={name}`",
    )
