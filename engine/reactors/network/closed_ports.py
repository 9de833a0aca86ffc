"""Tells users when the host's firewall and their published ports disagree.

| `filter-published-ports` | a port that ufw or firewalld lists as closed |
|---|---|
| true | is closed. The client that publishes it gets a warning, with the command that opens it |
| unset | is open. A condition names it |
| false | is open, as the user has chosen |
"""

import ipaddress
import itertools
import zlib
from collections.abc import Iterable, Iterator, Sequence

from engine.aggregates.container.state import ContainerState
from engine.aggregates.values.condition import Condition, Severity
from engine.aggregates.values.network.host_filter import Access, InputRules
from engine.aggregates.values.network.ports import PortRange
from engine.aggregates.values.swarm.service import ServiceSpec
from engine.config.daemon import DaemonConfig
from engine.drivers.interfaces.network import NetworkReader
from engine.lib import shell
from engine.planning.transactions import requested_ports
from engine.projections.views import Views

_SETTING = '"filter-published-ports"'
_PORTS_NAMED_MAX = 10


class ClosedPorts:
    """Compares published ports with the lists of ufw and firewalld."""

    def __init__(self, views: Views, driver: NetworkReader, config: DaemonConfig) -> None:
        self._views = views
        self._driver = driver
        self._is_filtered = config.filter_published_ports
        self._has_proxy = config.userland_proxy

    async def conditions(self) -> list[Condition]:
        """Report the ports that are open against the firewall's list, and a kernel that cannot filter them."""
        host = await self._driver.host_filter()
        if host.kernel_failure:
            return [self._kernel_condition(host.kernel_failure)]
        if host.rules is None or self._is_filtered is not None:
            return []
        owners = {state.name: _public_ports(state) for state in self._views.containers if state.pid and state.ports}
        owners["the routing mesh"] = list(host.mesh_ports)
        exposed = [
            f"{ports} of {owner}"
            for owner, published in sorted(owners.items())
            for ports in _with_access(host.rules, published, Access.CLOSED, Access.RESTRICTED)
        ]
        if not exposed:
            return []
        firewall = host.rules.firewall
        cause = f"these published ports are open to all hosts, although {firewall} closes them: {_listed(exposed)}"
        remedy = (
            f"To let {firewall} decide, open the ports that you need there, set {_SETTING}: true in daemon.json, "
            "and restart the engine. To keep them open, set it to false."
        )
        revision = zlib.crc32(" ".join(exposed).encode())  # Another open port is news.
        return [Condition(kind="firewall", severity=Severity.WARNING, cause=cause, remedy=remedy, revision=revision)]

    def _kernel_condition(self, failure: str) -> Condition:
        effect = (
            "other hosts reach published ports through the userland proxy, which hides their addresses"
            if self._has_proxy
            else "other hosts cannot reach the published ports of containers"
        )
        cause = f"{effect}, and a swarm's routing mesh is not filtered, because {failure}"
        remedy = f"Restart the engine on a kernel that can do this, or set {_SETTING}: false in daemon.json."
        return Condition(kind="firewall", subject="kernel", severity=Severity.WARNING, cause=cause, remedy=remedy)

    async def container_warnings(self, state: ContainerState) -> list[str]:
        """Warn of the ports of a new container that other hosts will not reach."""
        if not self._is_filtered:
            return []
        return await self._warnings(
            PortRange(first=request.first_port, last=request.last_port, protocol=request.protocol)
            for request in requested_ports(state, self._views.networks.lookup)
            if not request.routed and not _is_loopback(request.host_ip)
        )

    async def service_warnings(self, spec: ServiceSpec) -> list[str]:
        """Warn of the ports of a service that other hosts will not reach on this node."""
        warnings = await self._warnings(
            PortRange(first=port.published_port, last=port.published_port, protocol=port.protocol or "tcp")
            for port in spec.endpoint.ports
        )
        return [f"On this node, {warning}" for warning in warnings]

    async def _warnings(self, ports: Iterable[PortRange]) -> list[str]:
        """Warn of those ports that the host's firewall closes. The port 0 stands for one that is not chosen yet."""
        ports = list(ports)
        if not self._is_filtered or not ports:
            return []
        known = (await self._driver.host_filter()).rules
        if known is None or not _with_access(known, ports, Access.CLOSED):
            return []
        rules = (await self._driver.host_filter(read_again=True)).rules  # The port may have been opened a moment ago.
        return list(_closed_port_warnings(rules, ports)) if rules else []


def _closed_port_warnings(rules: InputRules, ports: Sequence[PortRange]) -> Iterator[str]:
    if closed := _with_access(rules, [numbers for numbers in ports if numbers.first], Access.CLOSED):
        noun, pronoun = ("port", "it") if len(closed) == 1 and closed[0].first == closed[0].last else ("ports", "them")
        yield (
            f"{rules.firewall} closes the published {noun} {_listed([str(numbers) for numbers in closed])} to other "
            f"hosts. If they should reach {pronoun}, run: {_opening_command(rules, closed)}"
        )
    if rules.default is Access.CLOSED and any(not numbers.first for numbers in ports):
        yield (
            f"{rules.firewall} closes a port with a random number to other hosts, unless it has a rule for that "
            f"number. If they should reach it, publish a fixed port, and open that in {rules.firewall}."
        )


def _opening_command(rules: InputRules, ports: Sequence[PortRange]) -> str:
    if rules.firewall == "ufw":
        commands = [t"sudo ufw {_ufw_verb(rules, numbers)} {str(numbers).replace('-', ':')}" for numbers in ports]
    else:
        options = [f"--zone={rules.zone}", *(f"--add-port={numbers}" for numbers in ports)]
        commands = [t"sudo firewall-cmd {options}", t"sudo firewall-cmd --permanent {options}"]
    return shell.command(shell.joined(" && ", commands))


def _ufw_verb(rules: InputRules, ports: PortRange) -> list[str]:
    """`allow` replaces a rule that denies exactly these ports, but it is added behind one that denies others too."""
    denied = [rule.ports for rule in rules.rules if rule.access is Access.CLOSED]
    is_overruled = any(other != ports and other.first <= ports.last and ports.first <= other.last for other in denied)
    return ["prepend", "allow"] if is_overruled else ["allow"]


def _with_access(rules: InputRules, ports: Iterable[PortRange], *accesses: Access) -> list[PortRange]:
    """Return the ports with one of these kinds of access, sorted, and with neighbours joined into ranges."""
    unique = {(numbers.protocol, port) for numbers in ports for port in numbers}
    selected = sorted((protocol, port) for protocol, port in unique if rules.access_to(port, protocol) in accesses)
    ranges = []
    for (protocol, _), run in itertools.groupby(enumerate(selected), lambda item: (item[1][0], item[1][1] - item[0])):
        numbers = [port for _, (_, port) in run]
        ranges.append(PortRange(first=numbers[0], last=numbers[-1], protocol=protocol))
    return ranges


def _public_ports(state: ContainerState) -> list[PortRange]:
    return [
        PortRange(first=port.host_port, last=port.host_port, protocol=port.protocol)
        for port in state.ports
        if port.host_port and not _is_loopback(port.host_ip)
    ]


def _is_loopback(address: str) -> bool:
    return ipaddress.ip_address(address).is_loopback


def _listed(names: Sequence[str]) -> str:
    more = len(names) - _PORTS_NAMED_MAX
    return ", ".join(names[:_PORTS_NAMED_MAX]) + (f" and {more} more" if more > 0 else "")
