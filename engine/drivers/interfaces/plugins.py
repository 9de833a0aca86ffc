"""The interface that finds plugins and calls their methods. The users of each kind of plugin know its messages."""

import socket
from collections.abc import AsyncGenerator, AsyncIterator, Collection, Mapping, Sequence
from contextlib import AbstractContextManager
from typing import ClassVar, Protocol

import msgspec

from engine.aggregates.values.image.descriptor import Descriptor
from engine.lib.errors import DriverError, ErrorKind

NETWORK, IPAM, METRICS = "networkdriver", "ipamdriver", "metricscollector"
AUTHORIZATION, VOLUME, LOG, SECRET = "authz", "volumedriver", "logdriver", "secretprovider"
"""Kinds of plugins, in lower case as in `docker.volumedriver/1.0`."""
SOCKETS, PIPES = "/run/docker/plugins", "/run/docker/logging"
"""Where a managed plugin sees the folders of its socket, and of the pipes with containers' output."""


class Answer(msgspec.Struct, frozen=True, rename="pascal"):
    """What every response may have. Subclasses add the fields of a method."""

    IS_SECRET: ClassVar[bool] = False
    """Whether `PluginRefused` may quote nothing of the response but its `Err`."""
    err: str = ""

    @property
    def refusal(self) -> str:
        return self.err


class PluginRefused(DriverError):  # noqa: N818 - it says what happened
    """The plugin has answered with an error. After other errors it is unknown what the plugin has done."""


class _Volume(msgspec.Struct, frozen=True, rename="pascal"):
    name: str = ""
    status: Mapping[str, object] | None = None


class _Capabilities(msgspec.Struct, frozen=True, rename="pascal"):
    scope: str = ""


class VolumeAnswer(Answer, frozen=True):
    """The response of a volume plugin's Get, List or Capabilities."""

    volume: _Volume | None = None
    volumes: tuple[_Volume, ...] = ()
    capabilities: _Capabilities = _Capabilities()


class Plugin(msgspec.Struct, frozen=True, kw_only=True):
    """A plugin that the engine knows.

    Attributes:
        address: `unix:///run/docker/plugins/x.sock`, or an HTTP URL.
        folders: The folders of a plugin in a container, each as its path there and its path on the host.
    """

    name: str
    address: str
    kinds: frozenset[str] = frozenset()
    folders: tuple[tuple[str, str], ...] = ()

    @property
    def managed(self) -> bool:
        return bool(self.folders)


class PluginReader(Protocol):
    """Finds plugins. Methods raise DriverError, which is NOT_FOUND for an unknown name."""

    async def find(self, name: str, kind: str, *, patient: bool = False) -> Plugin:
        """Return a plugin of this kind. The first call makes the handshake.

        With `patient`, wait some seconds for a plugin that is started together with the engine.
        """
        ...

    async def probe(self, name: str, timeout_s: float) -> str:
        """Repeat a plugin's handshake. Return why it failed, or "" if the plugin has answered in time."""
        ...

    def active(self, kind: str) -> tuple[str, ...]:
        """Return the names of the plugins of a kind that were found or registered."""
        ...

    async def available(self, kind: str) -> tuple[str, ...]:
        """Like `active`, after a handshake with every plugin of the host that listens. Never raises."""
        ...


class Plugins(PluginReader, Protocol):
    """Also calls plugins, with the same errors."""

    async def call[A: Answer](self, name: str, method: str, request: object, answer: type[A]) -> A:
        """Call `VolumeDriver.Mount` or another method. A response with `Err` is raised. Only connecting is retried."""
        ...

    def stream(self, name: str, method: str, request: object) -> AsyncGenerator[bytes]:
        """Call a method whose response is no JSON, and may have no end. Close the generator."""
        ...

    def register(self, name: str, plugin: Plugin | None) -> None:
        """Make a managed plugin known under a name, or forget the name."""
        ...


class PluginFolders(msgspec.Struct, frozen=True, kw_only=True):
    """The paths of a managed plugin on the host.

    Attributes:
        propagated: Mounts that the plugin makes below it reach the host.
        output: The plugin's own log.
        metrics: The folder with the engine's `metrics.sock`. A mount of the socket itself would not outlast the engine.
    """

    rootfs: str
    sockets: str
    pipes: str
    propagated: str
    output: str
    metrics: str


class PluginFiles(Protocol):
    """The files of plugins. A tree is the root file system of one release, with the blobs that it was made from.

    Methods raise DriverError. A tree is durable when they return; after a failure, `keep_only` removes its remains.
    """

    async def receive(self, tree: str, archive: AsyncIterator[bytes]) -> tuple[bytes, Descriptor, str]:
        """Make a tree from a tar with `config.json` and `rootfs`. Returns the former, the layer and its DiffID."""
        ...

    async def unpack(self, tree: str, layers: Sequence[tuple[Descriptor, AsyncIterator[bytes]]]) -> None:
        """Make a tree from layers, lowest first, each verified by its descriptor."""
        ...

    def blob(self, tree: str, layer: Descriptor, offset: int) -> AsyncIterator[bytes]: ...

    def folders(self, plugin_id: str, tree: str) -> PluginFolders: ...

    async def prepare(self, folders: PluginFolders, *, propagates: bool) -> None:
        """Make the folders ready for a new process."""
        ...

    async def release(self, folders: PluginFolders) -> None:
        """Undo `prepare`, with all that the plugin has mounted. Idempotent."""
        ...

    def metrics_listener(self) -> socket.socket:
        """Return the socket in `PluginFolders.metrics`. The first call creates it."""
        ...

    async def listens(self, plugin: Plugin) -> bool: ...

    async def keep_only(self, ids: Collection[str]) -> None:
        """Discard the files of all other trees and plugins."""
        ...

    def pipe(self, plugin: Plugin, name: str) -> tuple[str, str]:
        """Return the path of a log plugin's pipe on the host, and for the plugin."""
        ...

    def opened(self, pipe: str) -> AbstractContextManager[None]:
        """Create a pipe. During the block, reader and writer can open it without waiting for each other."""
        ...

    async def remove_pipe(self, pipe: str) -> bool:
        """Give the reader some seconds to empty a pipe, and remove it. Returns whether it existed."""
        ...


def not_found(name: str) -> DriverError:
    return DriverError("find plugin", f'plugin "{name}" not found', kind=ErrorKind.NOT_FOUND)


async def exists(plugins: PluginReader, name: str, kind: str) -> bool:
    """Return whether there is such a plugin. Raises DriverError if its handshake fails."""
    try:
        await plugins.find(name, kind)
    except DriverError as error:
        if error.kind is not ErrorKind.NOT_FOUND:
            raise
        return False
    return True
