"""Entitlements: the privileges (`--allow`) that steps need for the host's network, devices, or no confinement."""

from collections.abc import Sequence

from engine.builder.solver.devices import DEVICE, parse_grant
from engine.config.builder import BuilderConfig
from engine.formats.llb.operations import (
    Exec,
    Network,
    Security,
)
from engine.lib.errors import Reason, Rejected

HOST_NETWORK = "network.host"
INSECURE = "security.insecure"


def entitlements_of(requested: Sequence[str], config: BuilderConfig) -> frozenset[str]:
    """Return the privileges that a client grants its build.

    Raises:
        Rejected: One is unknown, or the engine's configuration does not allow it.
    """
    allowed = {HOST_NETWORK: config.network_host, INSECURE: config.security_insecure, DEVICE: config.device}
    for entitlement in requested:
        name = entitlement if parse_grant(entitlement) is None else DEVICE
        if name not in allowed:
            raise Rejected(Reason.INVALID, f"unknown entitlement {name}")
        if not allowed[name]:
            message = f"granting entitlement {name} is not allowed by build daemon configuration"
            raise Rejected(Reason.FORBIDDEN, message)
    return frozenset(requested)


def check_entitlements(operation: Exec, granted: frozenset[str]) -> None:
    """Raise Rejected(FORBIDDEN) if a process needs privileges that the client has not granted."""
    needs = {
        HOST_NETWORK: operation.network == Network.HOST,
        INSECURE: operation.security == Security.INSECURE,
    }
    for entitlement, is_needed in needs.items():
        if is_needed and entitlement not in granted:
            raise Rejected(Reason.FORBIDDEN, f"{entitlement} is not allowed")
