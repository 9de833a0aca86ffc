"""The labels that protect a container or a volume from removal, or that exempt a container from `docker undo`."""

from collections.abc import Mapping, Sequence

from engine.lib import shell
from engine.lib.errors import Reason, Rejected

KEEP_LABEL = "ishmael.keep"
NOMAD_LABEL = "com.hashicorp.nomad.alloc_id"
ORCHESTRATOR_LABELS = ("io.kubernetes.pod.uid", NOMAD_LABEL)
"""Undo does not keep containers with one of these."""
_OFF = frozenset({"false", "0", "no"})


def is_protected(labels: Mapping[str, str] | None) -> bool:
    """Return whether the label `ishmael.keep` protects a container or a volume from removal.

    Every value except `false`, `0` and `no` (in upper or lower case) protects, so that a typing error loses no data.
    """
    return (labels or {}).get(KEEP_LABEL, "false").lower() not in _OFF


def protection_error(kind: str, name: str, services: Sequence[str] = ()) -> Rejected:
    """Return the error that refuses to remove a container or a volume which the label `ishmael.keep` protects.

    `kind` is `container` or `volume`. A volume can also be protected by the label of a Compose service. `services` then
    lists those services, and the message names the last one.
    """
    owner = f" of service {services[-1]}" if services else ""
    return Rejected(
        Reason.FORBIDDEN,
        shell.message(
            t'cannot remove {kind} "{name}": it is protected by the label {KEEP_LABEL}{owner}; '
            t"to remove it anyway, run `docker {kind} prune --filter protected={name}`"
        ),
    )
