"""Finds the endpoints of a registry, and remembers how their hosts are trusted.

Adds to the rules of policy.py what needs I/O: `hosts.toml`, and names that resolve into an insecure range. A name
server must not be able to turn off TLS for a host elsewhere, so connections to such a name go only into those ranges.
"""

import ipaddress
import socket
from contextlib import suppress
from typing import NamedTuple

import trio
from msgspec.structs import replace

from engine.drivers.registry import policy as rules
from engine.drivers.registry.hosts_file import read_hosts_file
from engine.drivers.registry.policy import HUB_HOST, Endpoint, RegistryPolicy, TlsSettings

LOOKUP_S = 5.0
LOOKUP_VALID_S = 30.0
REMEMBERED_MAX = 1024


class _Lookup(NamedTuple):
    at: float
    addresses: tuple[str, ...]


class Hosts:
    """The knowledge about hosts that all requests share. `policy` may be replaced at any time."""

    def __init__(self, policy: RegistryPolicy) -> None:
        self.policy = policy
        self._lookups: dict[str, _Lookup] = {}
        self._configured: dict[str, tuple[Endpoint, ...]] = {}
        """The endpoints from `hosts.toml`, by domain."""

    async def endpoints(self, domain: str) -> tuple[Endpoint, ...]:
        """Return the endpoints for the repositories of a domain, in order. Raises DriverError for an invalid file.

        As in moby, a file with mirrors replaces `registry-mirrors` and `insecure-registries`.
        """
        configured = read_hosts_file(self.policy.certs_dir, domain)
        self._configured.pop(domain, None)
        if not configured:
            return await self.default_endpoints(domain)
        self._configured[domain] = configured
        _trim(self._configured)
        if len(configured) > 1:
            return configured
        (server,) = configured
        mirrors = [endpoint for endpoint in await self.default_endpoints(domain) if endpoint.mirror]
        await self._look_up(server.host)
        if not self.is_insecure(server.host):
            return (*mirrors, server)
        bases = dict.fromkeys((server.base, f"http://{server.host}"))
        return (*mirrors, *(replace(server, base=base, verify=False) for base in bases))

    async def default_endpoints(self, domain: str) -> tuple[Endpoint, ...]:
        """Like `endpoints`, without `hosts.toml`."""
        for endpoint in rules.endpoints(self.policy, domain):
            await self._look_up(endpoint.host)
        return self.known_endpoints(domain)

    def known_endpoints(self, domain: str) -> tuple[Endpoint, ...]:
        """Like `default_endpoints`, from earlier lookups."""
        return rules.endpoints(self.policy, domain, self.is_insecure)

    def is_insecure(self, host: str) -> bool:
        """Whether invalid certificates and plain HTTP are accepted. Only names of endpoints are resolved for this."""
        lookup = self._lookups.get(rules.host_name(host), _Lookup(0, ()))
        ranges = rules.insecure_ranges(self.policy)
        is_in_range = any(ipaddress.ip_address(address) in subnet for address in lookup.addresses for subnet in ranges)
        return is_in_range or rules.is_insecure(self.policy, host)

    def tls_settings(self, host: str) -> TlsSettings:
        """Return what a `hosts.toml` says about a host."""
        endpoints = (endpoint for endpoints in self._configured.values() for endpoint in endpoints)
        return next((endpoint.tls for endpoint in endpoints if endpoint.host == host), TlsSettings())

    async def _look_up(self, host: str) -> None:
        name = rules.host_name(host)
        if name == HUB_HOST or rules.is_insecure(self.policy, host):
            return
        earlier = self._lookups.get(name)
        if earlier is not None and trio.current_time() - earlier.at < LOOKUP_VALID_S:
            return
        addresses: tuple[str, ...] = ()
        with suppress(OSError, ValueError), trio.move_on_after(LOOKUP_S):
            answers = await trio.socket.getaddrinfo(name.strip("[]"), 0, type=socket.SOCK_STREAM)
            addresses = tuple(str(answer[4][0]) for answer in answers)
        self._lookups.pop(name, None)
        self._lookups[name] = _Lookup(trio.current_time(), addresses)
        _trim(self._lookups)


def _trim(table: dict[str, _Lookup] | dict[str, tuple[Endpoint, ...]]) -> None:
    if len(table) > REMEMBERED_MAX:
        del table[next(iter(table))]
