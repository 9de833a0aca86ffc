"""What ufw or firewalld says about the host's ports. The engine reads these lists only to warn."""

import enum

import msgspec

from engine.aggregates.values.network.ports import PortRange


class Access(enum.Enum):
    """Which clients the host's firewall lets reach a port."""

    OPEN = "open"
    RESTRICTED = "restricted"
    """Only those with some addresses, or on some interfaces."""
    CLOSED = "closed"


class InputRule(msgspec.Struct, frozen=True):
    """An entry of the firewall's list."""

    ports: PortRange
    access: Access


class InputRules(msgspec.Struct, frozen=True, kw_only=True):
    """The list of an active firewall.

    Attributes:
        firewall: `ufw` or `firewalld`.
        zone: The zone of firewalld that judges clients from outside.
        rules: In the order in which they are applied.
        default: The access to a port without a rule.
    """

    firewall: str
    zone: str = ""
    rules: tuple[InputRule, ...] = ()
    default: Access = Access.CLOSED

    def access_to(self, port: int, protocol: str) -> Access:
        has_exception = False
        access = self.default
        for rule in self.rules:
            if rule.ports.protocol != protocol or not rule.ports.first <= port <= rule.ports.last:
                continue
            if rule.access is not Access.RESTRICTED:
                access = rule.access
                break
            has_exception = True
        return Access.RESTRICTED if has_exception and access is Access.CLOSED else access


class HostFilter(msgspec.Struct, frozen=True, kw_only=True):
    """How the host's firewall relates to the published ports.

    Attributes:
        rules: None unless ufw or firewalld is active.
        mesh_ports: The ports that a swarm's routing mesh has on this host.
        kernel_failure: Why `filter-published-ports` has to use the userland proxy; "" if it need not.
    """

    rules: InputRules | None = None
    mesh_ports: tuple[PortRange, ...] = ()
    kernel_failure: str = ""
