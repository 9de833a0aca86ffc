"""Values of cluster volumes, with Docker's names in JSON. Source: Engine API `ClusterVolume`; the CSI specification."""

from collections.abc import Mapping
from typing import override

import msgspec
from msgspec import field
from msgspec.structs import replace

from engine.aggregates.values.container.config import Value
from engine.aggregates.values.encrypted import PLACEHOLDER
from engine.aggregates.values.swarm.service import Count, Empty


class MountVolume(Value, frozen=True, kw_only=True):
    fs_type: str = ""
    mount_flags: tuple[str, ...] = ()


class AccessMode(Value, frozen=True, kw_only=True):
    """How a volume may be used. Either `mount_volume` or `block_volume` is set.

    Attributes:
        scope: `single` or `multi`: how many nodes may have the volume at once.
        sharing: How tasks share the volume: `none`, `readonly`, `onewriter` or `all`.
    """

    scope: str = ""
    sharing: str = ""
    mount_volume: MountVolume | None = None
    block_volume: Empty | None = None


class Topology(Value, frozen=True, kw_only=True):
    """A location in the terms of a CSI storage plugin, such as a region and a zone."""

    segments: Mapping[str, str] = {}


class TopologyRequirement(Value, frozen=True, kw_only=True):
    requisite: tuple[Topology, ...] = ()
    preferred: tuple[Topology, ...] = ()


class CapacityRange(Value, frozen=True, kw_only=True, omit_defaults=False):
    """The minimum and the maximum size of a cluster volume, in bytes. With 0, the storage plugin chooses that limit."""

    required_bytes: Count = 0
    limit_bytes: Count = 0


class VolumeSecret(Value, frozen=True, kw_only=True):
    """A swarm secret that is passed to the CSI plugin of a cluster volume.

    Attributes:
        key: The name under which the plugin gets the value.
        secret: The secret's id. A request may give the secret's name instead.
    """

    key: str = ""
    secret: str = ""


class ClusterVolumeSpec(Value, frozen=True, kw_only=True):
    """The settings of a cluster volume, as a user has requested them.

    Attributes:
        availability: `active` if tasks may use the volume, `pause` if no new tasks may, or `drain` if existing tasks
            must stop using it too.
    """

    group: str = ""
    access_mode: AccessMode = AccessMode()
    accessibility_requirements: TopologyRequirement | None = None
    capacity_range: CapacityRange | None = None
    secrets: tuple[VolumeSecret, ...] = ()
    availability: str = ""


class VolumeSettings(Value, frozen=True, kw_only=True):
    """The body of `POST /volumes/create`. `driver` is the name of a plugin."""

    name: str = ""
    driver: str = ""
    driver_opts: Mapping[str, str] = {}
    labels: Mapping[str, str] = {}
    spec: ClusterVolumeSpec = field(default=ClusterVolumeSpec(), name="ClusterVolumeSpec")

    def is_of(self, plugin: str) -> bool:
        """Return whether the named plugin is this volume's driver. The volume's `driver` may omit the tag `:latest`."""
        return plugin in (self.driver, f"{self.driver}:latest")

    def masked(self) -> VolumeSettings:
        """Return a copy in which placeholders replace the values of driver options and the mount flags.

        These values may contain credentials.
        """
        mode = self.spec.access_mode
        if mode.mount_volume is not None:
            flags = (PLACEHOLDER,) * len(mode.mount_volume.mount_flags)
            mode = replace(mode, mount_volume=replace(mode.mount_volume, mount_flags=flags))
        options = dict.fromkeys(self.driver_opts, PLACEHOLDER)
        return replace(self, driver_opts=options, spec=replace(self.spec, access_mode=mode))


class VolumeInfo(Value, frozen=True, kw_only=True):
    """What a CSI plugin reports about a cluster volume that it has created.

    Attributes:
        volume_id: The id by which the plugin knows the volume.
        accessible_topology: The locations, such as zones, from which the volume can be used; empty for everywhere.
    """

    capacity_bytes: int = 0
    volume_context: Mapping[str, str] = {}
    volume_id: str = field(default="", name="VolumeID")
    accessible_topology: tuple[Topology, ...] = ()

    def masked(self) -> VolumeInfo:
        """Return a copy in which a placeholder replaces each value of `volume_context`.

        Plugins copy the volume's options into that field, and the options may contain credentials.
        """
        return replace(self, volume_context=dict.fromkeys(self.volume_context, PLACEHOLDER))


class CsiVolume(msgspec.Struct, frozen=True, kw_only=True):
    """The facts about a cluster volume that the engine needs in order to call the volume's CSI plugin.

    Attributes:
        id: The swarm's id of the volume.
        secrets: The values of the volume's secrets, by `VolumeSecret.key`.
    """

    id: str
    settings: VolumeSettings
    info: VolumeInfo = VolumeInfo()
    secrets: Mapping[str, bytes] = {}

    @override
    def __repr__(self) -> str:
        return f"CsiVolume({self.id}, ***)"
