"""Port: finds plugins and calls their methods. The users of a kind of plugin know its messages."""

from __future__ import annotations

from typing import Protocol, TypeVar

import msgspec

from engine.errors import Fault, PortError

AUTHORIZATION, VOLUME, LOG, NETWORK, IPAM = "authz", "volumedriver", "logdriver", "networkdriver", "ipamdriver"
"""Kinds of plugins, in lower case as in `docker.volumedriver/1.0`."""


class Answer(msgspec.Struct, frozen=True, rename="pascal"):
    """What every response may have. Subclasses add the fields of a method."""

    err: str = ""


A = TypeVar("A", bound=Answer)


class Plugin(msgspec.Struct, frozen=True, kw_only=True):
    """address: `unix:///run/docker/plugins/x.sock`, or an HTTP URL. folders: of a plugin in a container, each as (its
    path there, its path on the host)."""

    name: str
    address: str
    kinds: frozenset[str] = frozenset()
    folders: tuple[tuple[str, str], ...] = ()


class Plugins(Protocol):
    """All methods raise PortError: NOT_FOUND for a name that no plugin has."""

    async def find(self, name: str, kind: str, *, patient: bool = False) -> Plugin:
        """Return a plugin of this kind; the first call makes the handshake. patient: wait some seconds for a plugin
        that is started together with the engine."""
        ...

    async def call(self, name: str, method: str, request: object, answer: type[A]) -> A:
        """Call `VolumeDriver.Mount` or another method. A response with `Err` is raised. Only connecting is retried."""
        ...

    def active(self, kind: str) -> tuple[str, ...]:
        """Return the names of the plugins of a kind that were found or registered."""
        ...

    def register(self, name: str, plugin: Plugin | None) -> None:
        """Make a managed plugin known under a name, or forget the name."""
        ...


def not_found(name: str) -> PortError:
    return PortError("find plugin", f'plugin "{name}" not found', fault=Fault.NOT_FOUND)
