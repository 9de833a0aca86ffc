"""The drivers that work on managed plugins."""

import msgspec

from engine.drivers.interfaces.identities import HostDevices
from engine.drivers.interfaces.plugins import PluginFiles, Plugins
from engine.drivers.interfaces.registry import Registry
from engine.drivers.interfaces.runtime import Runtime


class PluginDrivers(msgspec.Struct, frozen=True, kw_only=True):
    """The drivers that download, store, run and call managed plugins."""

    registry: Registry
    files: PluginFiles
    runtime: Runtime
    devices: HostDevices
    plugins: Plugins
