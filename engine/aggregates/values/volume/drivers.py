"""The properties of volume drivers: one record for each driver. Pure.

A volume is a directory that the engine manages. With the driver `local`, the options `type`, `device` and `o` say what
is mounted on that directory. Any other driver has a function that translates its options into those of `local`. The
event log stores the translated options with the volume, so that the volume can be mounted even if its driver is no
longer available. Source: moby daemon/volume/local.
"""

from collections.abc import Callable, Mapping

import msgspec

from engine.lib.gocompat.units import binary_bytes

Options = Mapping[str, str]

LOCAL_OPTIONS = frozenset({"type", "o", "device", "size"})
PLUGIN = "plugin"
"""The option that names the plugin which mounts a volume. Such a volume has no other translated option."""


class VolumeDriver(msgspec.Struct, frozen=True, kw_only=True):
    """The properties of one volume driver.

    Attributes:
        check: Raises ValueError for invalid options. Its second argument says whether volumes can have quotas.
        local_options: Translates the options into those of the driver `local`; None for that driver itself.
        pruned: Whether `volume prune` removes its volumes.
    """

    name: str
    check: Callable[[Options, bool], None]
    local_options: Callable[[Options], Options] | None = None
    pruned: bool = False


def of_plugin(name: str) -> VolumeDriver:
    """Return the `VolumeDriver` that stands for the volume plugin with this name.

    It accepts all options, because the plugin checks them itself.
    """
    return VolumeDriver(name=name, check=lambda _options, _quotas: None, local_options=lambda _options: {PLUGIN: name})


def _check_local(options: Options, quotas: bool) -> None:
    for option in options:
        if option not in LOCAL_OPTIONS:
            raise ValueError(f'invalid option: "{option}"')
    if options.get("size") and binary_bytes(options["size"]) and not quotas:
        raise ValueError("quota size requested but no quota support")
    if (options.get("o") or options.get("device")) and not options.get("type"):
        raise ValueError('missing required option: "type"')
    if options.get("type") and not options.get("device"):
        raise ValueError('missing required option: "device"')


LOCAL = VolumeDriver(name="local", check=_check_local, pruned=True)

DOCKERS: Mapping[str, VolumeDriver] = {LOCAL.name: LOCAL}
