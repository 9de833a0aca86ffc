"""The engine's zone in firewalld, which rejects the packets of interfaces that it does not know; and the open ports.

Like dockerd, the engine has a zone that accepts everything from its bridges, and a policy that accepts everything to
them. The engine's nftables rules still decide about these packets. Zone and policy are permanent, because firewalld
cannot create them at run time; the bridges are added at run time only. The calls block.

Source: firewalld.dbus(5).
"""

import contextlib
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

from jeepney import DBusAddress, DBusErrorResponse, MessageFlag, new_method_call
from jeepney.io.blocking import DBusConnection, open_dbus_connection
from jeepney.wrappers import unwrap_msg

from engine.aggregates.values.network.host_filter import Access, InputRule, InputRules
from engine.aggregates.values.network.ports import PortRange, parse_port_range
from engine.lib.errors import DriverError, Rejected
from engine.lib.gocompat import regexp

TABLE = ("inet", "firewalld")
"""This table exists while firewalld filters this namespace with nftables. iptables.py serves its other backend."""
ZONE, POLICY = "ishmael", "ishmael-forward"
_NAME, _PATH = "org.fedoraproject.FirewallD1", "/org/fedoraproject/FirewallD1"
_MAIN = DBusAddress(_PATH, _NAME, _NAME)
_ZONES = _MAIN.with_interface(f"{_NAME}.zone")
_CONFIG = DBusAddress(f"{_PATH}/config", _NAME, f"{_NAME}.config")
_TIMEOUT_S = 30.0
_RICH_RULE = regexp.compile(r' (?:service name="([^"]+)"|port port="([^"]+)" protocol="([^"]+)").* accept\b')
_ZONE_SETTINGS = {"target": ("s", "ACCEPT"), "description": ("s", "The bridges of Ishmael's networks")}
_POLICY_SETTINGS = {
    "target": ("s", "ACCEPT"),
    "description": ("s", "Leaves packets for containers to Ishmael's own rules"),
    "ingress_zones": ("as", ["ANY"]),
    "egress_zones": ("as", [ZONE]),
}


class Firewalld:
    """A connection to firewalld. Its errors are raised by `connect`."""

    def __init__(self, connection: DBusConnection) -> None:
        self._connection = connection

    def without_zone(self, interfaces: Iterable[str]) -> list[str]:
        """Return the interfaces that are in no zone. The administrator may have chosen another zone for one."""
        members = set(self._members())
        return [
            name for name in interfaces if name not in members and not self._call(_ZONES, "getZoneOfInterface", name)
        ]

    def add(self, interface: str) -> None:
        """Add an interface to the engine's zone, unless it is in a zone."""
        if not self._call(_ZONES, "getZoneOfInterface", interface):
            self._ensure_zone()
            self._call(_ZONES, "addInterface", ZONE, interface)

    def remove(self, interface: str) -> None:
        if interface in self._members():
            self._call(_ZONES, "removeInterface", ZONE, interface)

    def input_rules(self, uplink: str) -> InputRules:
        """Return the ports that are open now. The zone of the interface `uplink` judges the clients from outside."""
        zone = (uplink and self._call(_ZONES, "getZoneOfInterface", uplink)) or self._call(_MAIN, "getDefaultZone")
        settings = self._settings(_ZONES, "getZoneSettings2", zone)
        rules = list(self._zone_rules(settings, Access.OPEN))
        for other in self._call(_ZONES, "getActiveZones").keys() - {zone, ZONE}:
            rules += self._zone_rules(self._settings(_ZONES, "getZoneSettings2", other), Access.RESTRICTED)
        default = Access.OPEN if settings.get("target") == "ACCEPT" else Access.CLOSED
        return InputRules(firewall="firewalld", zone=zone, rules=tuple(rules), default=default)

    def _zone_rules(self, settings: Mapping[str, Any], access: Access) -> Iterator[InputRule]:
        for rich_rule in settings.get("rules_str", ()):
            if match := _RICH_RULE.search(rich_rule):
                allowed = {"services": [match[1]]} if match[1] else {"ports": [(match[2], match[3])]}
                rule_access = Access.RESTRICTED if " source " in rich_rule else access
                yield from (InputRule(ports, rule_access) for ports in self._ports(allowed, set()))
        yield from (InputRule(ports, access) for ports in self._ports(settings, set()))

    def _ports(self, settings: Mapping[str, Any], seen_services: set[str]) -> Iterator[PortRange]:
        """Yield the ports of a zone or a service, with those of the services that it names."""
        ports = [*settings.get("ports", ()), *(("1-65535", protocol) for protocol in settings.get("protocols", ()))]
        for numbers, protocol in ports:
            with contextlib.suppress(Rejected):  # A port has a name, or its protocol is not one of containers.
                yield parse_port_range(f"{numbers}/{protocol}")
        for service in (*settings.get("services", ()), *settings.get("includes", ())):
            if service not in seen_services:
                seen_services.add(service)
                yield from self._ports(self._settings(_MAIN, "getServiceSettings2", service), seen_services)

    def _settings(self, address: DBusAddress, method: str, name: str) -> dict[str, Any]:
        return {key: value for key, (_, value) in self._call(address, method, name).items()}

    def delete_zone(self) -> None:
        """Delete the zone and the policy, if they exist."""
        for interface in self._members():
            self._call(_ZONES, "removeInterface", ZONE, interface)
        is_changed = False
        for kind, name in (("Policy", POLICY), ("Zone", ZONE)):
            if name in self._call(_CONFIG, f"get{kind}Names"):
                path = self._call(_CONFIG, f"get{kind}ByName", name)
                self._call(DBusAddress(path, _NAME, f"{_NAME}.config.{kind.lower()}"), "remove")
                is_changed = True
        if is_changed:
            self._call(_MAIN, "reload")

    def _members(self) -> list[str]:
        return list(self._call(_ZONES, "getInterfaces", ZONE)) if self._has_zone() else []

    def _has_zone(self) -> bool:
        return ZONE in self._call(_ZONES, "getZones")

    def _ensure_zone(self) -> None:
        if self._has_zone():
            return
        if ZONE not in self._call(_CONFIG, "getZoneNames"):
            self._call(_CONFIG, "addZone2", ZONE, _ZONE_SETTINGS)
        if POLICY not in self._call(_CONFIG, "getPolicyNames"):
            self._call(_CONFIG, "addPolicy", POLICY, _POLICY_SETTINGS)
        self._call(_MAIN, "reload")

    def _call(self, address: DBusAddress, method: str, *arguments: str | dict[str, Any]) -> Any:
        signature = "".join("s" if isinstance(argument, str) else "a{sv}" for argument in arguments)
        message = new_method_call(address, method, signature or None, arguments)
        message.header.flags |= MessageFlag.no_auto_start
        results = unwrap_msg(self._connection.send_and_get_reply(message, timeout=_TIMEOUT_S))
        return results[0] if results else None


class NotRunningError(DriverError):
    """There is no system bus, or firewalld is not on it."""


@contextlib.contextmanager
def connect() -> Iterator[Firewalld]:
    """Connect to firewalld for the duration of the block.

    Raises:
        NotRunningError: There is no firewalld to connect to.
        DriverError: It has refused a call, or has not replied.
    """
    try:
        with open_dbus_connection("SYSTEM", auth_timeout=_TIMEOUT_S) as connection:
            yield Firewalld(connection)
    except (FileNotFoundError, ConnectionRefusedError) as error:
        raise NotRunningError("firewalld", "there is no system bus") from error
    except DBusErrorResponse as error:
        if error.name.endswith((".ServiceUnknown", ".NameHasNoOwner")):
            raise NotRunningError("firewalld", "firewalld is not running") from error
        raise DriverError("firewalld", f"firewalld has refused: {error}") from error
    except OSError as error:
        raise DriverError("firewalld", f"cannot talk to firewalld: {error!r}") from error
