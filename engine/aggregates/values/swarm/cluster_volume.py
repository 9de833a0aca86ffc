"""Values of cluster volumes, with Docker's names in JSON. Source: Engine API `ClusterVolume`; the CSI specification."""

from __future__ import annotations

from collections.abc import Mapping

import msgspec
from msgspec import field
from msgspec.structs import replace

from engine.aggregates.values.container.config import Value
from engine.aggregates.values.swarm.service import Count, Empty
from engine.aggregates.values.volume.secrets import PLACEHOLDER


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
    """A part of the swarm in a plugin's terms, such as a region and a zone."""

    segments: Mapping[str, str] = {}


class TopologyRequirement(Value, frozen=True, kw_only=True):
    requisite: tuple[Topology, ...] = ()
    preferred: tuple[Topology, ...] = ()


class CapacityRange(Value, frozen=True, kw_only=True, omit_defaults=False):
    """The bounds of a volume's size. 0 leaves a bound to the plugin."""

    required_bytes: Count = 0
    limit_bytes: Count = 0


class VolumeSecret(Value, frozen=True, kw_only=True):
    """A secret that the volume's plugin gets.

    Attributes:
        key: The name under which the plugin gets the value.
        secret: The secret's id; in a request also its name.
    """

    key: str = ""
    secret: str = ""


class ClusterVolumeSpec(Value, frozen=True, kw_only=True):
    """The settings of a cluster volume, as a user has requested them.

    Attributes:
        availability: `active`; `pause` for no new tasks; or `drain` for no tasks.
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
        """Return whether the volume belongs to a plugin, whose name includes its tag."""
        return plugin in (self.driver, f"{self.driver}:latest")

    def masked(self) -> VolumeSettings:
        """Return the settings with a placeholder for each option and mount flag, which may be credentials."""
        mode = self.spec.access_mode
        if mode.mount_volume is not None:
            flags = (PLACEHOLDER,) * len(mode.mount_volume.mount_flags)
            mode = replace(mode, mount_volume=replace(mode.mount_volume, mount_flags=flags))
        options = dict.fromkeys(self.driver_opts, PLACEHOLDER)
        return replace(self, driver_opts=options, spec=replace(self.spec, access_mode=mode))


class VolumeInfo(Value, frozen=True, kw_only=True):
    """What a plugin has created.

    Attributes:
        volume_id: The plugin's own id.
        accessible_topology: Empty if the volume can be used everywhere.
    """

    capacity_bytes: int = 0
    volume_context: Mapping[str, str] = {}
    volume_id: str = field(default="", name="VolumeID")
    accessible_topology: tuple[Topology, ...] = ()

    def masked(self) -> VolumeInfo:
        """Return a copy with a placeholder for each value of the context, because plugins repeat the options there."""
        return replace(self, volume_context=dict.fromkeys(self.volume_context, PLACEHOLDER))


class CsiVolume(msgspec.Struct, frozen=True, kw_only=True):
    """The description of a volume that a call of its CSI plugin needs.

    Attributes:
        id: The swarm's id of the volume.
        secrets: The values of the volume's secrets, by `VolumeSecret.key`.
    """

    id: str
    settings: VolumeSettings
    info: VolumeInfo = VolumeInfo()
    secrets: Mapping[str, bytes] = {}

    def __repr__(self) -> str:
        return f"CsiVolume({self.id}, ***)"
