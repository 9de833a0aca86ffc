"""Facts about the host that an engine reads at its start, and access to those that change."""

from collections.abc import Callable

import msgspec

from engine.aggregates.container.rules import RuleFacts
from engine.aggregates.values.container.etc_files import (
    ALTERNATE_RESOLV_CONF,
    HOST_RESOLV_CONF,
    ResolvConf,
    parse_resolv_conf,
)
from engine.aggregates.values.image.platform import Platform
from engine.formats.oci.spec import HostTraits
from engine.planning.transactions import EphemeralRange


class HostProfile(msgspec.Struct, frozen=True, kw_only=True):
    """What an engine knows about its host.

    Attributes:
        traits: Facts that affect the spec of every process.
        rules: Facts against which container configurations are checked.
        platform: The platform of new images.
        ephemeral: The ports that are chosen automatically.
        link_variables: Whether legacy links set environment variables.
        read_file: Returns the current text of a small file of the host; "" if there is none.
    """

    traits: HostTraits
    rules: RuleFacts
    platform: Platform
    ephemeral: EphemeralRange
    link_variables: bool = True
    read_file: Callable[[str], str]

    def resolv_conf(self, *, reaches_loopback: bool = True) -> ResolvConf:
        """Read the host's resolv.conf, which DHCP or a VPN may change at any time.

        A client that cannot reach the stub of systemd-resolved on the host's loopback gets the servers behind it.
        """
        conf = parse_resolv_conf(self.read_file(HOST_RESOLV_CONF))
        if not reaches_loopback and set(conf.nameservers) == {"127.0.0.53"}:
            return parse_resolv_conf(self.read_file(ALTERNATE_RESOLV_CONF), ALTERNATE_RESOLV_CONF)
        return conf

    def name_servers(self) -> tuple[str, ...]:
        """Read the addresses of the host's name servers; with systemd-resolved, those behind its stub."""
        return self.resolv_conf(reaches_loopback=False).nameservers
