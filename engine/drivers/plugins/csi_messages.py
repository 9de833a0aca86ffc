"""The messages of the Container Storage Interface that the engine uses. A request has the name of its method.

Source: container-storage-interface/spec, csi.proto (csi.v1).
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import ClassVar

from engine.build.wire import Message

CONTROLLER_SERVICE = 1
"""A capability of a plugin."""
CREATE_DELETE_VOLUME, PUBLISH_UNPUBLISH_VOLUME = 1, 2
"""Capabilities of its controller."""
STAGE_UNSTAGE_VOLUME = 1
"""A capability of its node."""
SINGLE_NODE_WRITER, SINGLE_NODE_READER_ONLY = 1, 2
MULTI_NODE_READER_ONLY, MULTI_NODE_SINGLE_WRITER, MULTI_NODE_MULTI_WRITER = 3, 4, 5


class Empty(Message, frozen=True):
    pass


class CapabilityType(Message, frozen=True):
    FIELDS: ClassVar[str] = "type=1:u"
    type: int = 0


class Capability(Message, frozen=True):
    """Of the plugin, its controller or its node. All three have the same numbers."""

    FIELDS: ClassVar[str] = "kind=1:CapabilityType"
    kind: CapabilityType | None = None


class Capabilities(Message, frozen=True):
    FIELDS: ClassVar[str] = "capabilities=1:*Capability"
    capabilities: tuple[Capability, ...] = ()


class Topology(Message, frozen=True):
    FIELDS: ClassVar[str] = "segments=1:{s,s}"
    segments: Mapping[str, str] = {}


class TopologyRequirement(Message, frozen=True):
    FIELDS: ClassVar[str] = "requisite=1:*Topology preferred=2:*Topology"
    requisite: tuple[Topology, ...] = ()
    preferred: tuple[Topology, ...] = ()


class CapacityRange(Message, frozen=True):
    FIELDS: ClassVar[str] = "required_bytes=1:i limit_bytes=2:i"
    required_bytes: int = 0
    limit_bytes: int = 0


class MountVolume(Message, frozen=True):
    FIELDS: ClassVar[str] = "fs_type=1:s mount_flags=2:*s"
    fs_type: str = ""
    mount_flags: tuple[str, ...] = ()


class AccessMode(Message, frozen=True):
    FIELDS: ClassVar[str] = "mode=1:u"
    mode: int = 0


class VolumeCapability(Message, frozen=True):
    FIELDS: ClassVar[str] = "block=1:^Empty mount=2:^MountVolume access_mode=3:AccessMode"
    block: Empty | None = None
    mount: MountVolume | None = None
    access_mode: AccessMode | None = None


class CreateVolume(Message, frozen=True):
    FIELDS: ClassVar[str] = (
        "name=1:s capacity=2:CapacityRange capabilities=3:*VolumeCapability parameters=4:{s,s} secrets=5:{s,b} "
        "topology=7:TopologyRequirement"
    )
    name: str = ""
    capacity: CapacityRange | None = None
    capabilities: tuple[VolumeCapability, ...] = ()
    parameters: Mapping[str, str] = {}
    secrets: Mapping[str, bytes] = {}
    topology: TopologyRequirement | None = None


class Volume(Message, frozen=True):
    FIELDS: ClassVar[str] = "capacity_bytes=1:i volume_id=2:s volume_context=3:{s,s} topology=5:*Topology"
    capacity_bytes: int = 0
    volume_id: str = ""
    volume_context: Mapping[str, str] = {}
    topology: tuple[Topology, ...] = ()


class Created(Message, frozen=True):
    FIELDS: ClassVar[str] = "volume=1:Volume"
    volume: Volume | None = None


class DeleteVolume(Message, frozen=True):
    FIELDS: ClassVar[str] = "volume_id=1:s secrets=2:{s,b}"
    volume_id: str = ""
    secrets: Mapping[str, bytes] = {}


class ControllerPublishVolume(Message, frozen=True):
    FIELDS: ClassVar[str] = (
        "volume_id=1:s node_id=2:s capability=3:VolumeCapability secrets=5:{s,b} volume_context=6:{s,s}"
    )
    volume_id: str = ""
    node_id: str = ""
    capability: VolumeCapability | None = None
    secrets: Mapping[str, bytes] = {}
    volume_context: Mapping[str, str] = {}


class Published(Message, frozen=True):
    FIELDS: ClassVar[str] = "publish_context=1:{s,s}"
    publish_context: Mapping[str, str] = {}


class ControllerUnpublishVolume(Message, frozen=True):
    FIELDS: ClassVar[str] = "volume_id=1:s node_id=2:s secrets=3:{s,b}"
    volume_id: str = ""
    node_id: str = ""
    secrets: Mapping[str, bytes] = {}


class NodeInfo(Message, frozen=True):
    FIELDS: ClassVar[str] = "node_id=1:s volumes_max=2:i topology=3:Topology"
    node_id: str = ""
    volumes_max: int = 0
    topology: Topology | None = None


class NodeStageVolume(Message, frozen=True):
    FIELDS: ClassVar[str] = (
        "volume_id=1:s publish_context=2:{s,s} staging_path=3:s capability=4:VolumeCapability secrets=5:{s,b} "
        "volume_context=6:{s,s}"
    )
    volume_id: str = ""
    publish_context: Mapping[str, str] = {}
    staging_path: str = ""
    capability: VolumeCapability | None = None
    secrets: Mapping[str, bytes] = {}
    volume_context: Mapping[str, str] = {}


class NodePublishVolume(Message, frozen=True):
    FIELDS: ClassVar[str] = (
        "volume_id=1:s publish_context=2:{s,s} staging_path=3:s target_path=4:s capability=5:VolumeCapability "
        "readonly=6:t secrets=7:{s,b} volume_context=8:{s,s}"
    )
    volume_id: str = ""
    publish_context: Mapping[str, str] = {}
    staging_path: str = ""
    target_path: str = ""
    capability: VolumeCapability | None = None
    readonly: bool = False
    secrets: Mapping[str, bytes] = {}
    volume_context: Mapping[str, str] = {}


class VolumeAtPath(Message, frozen=True):
    """The request of NodeUnpublishVolume and NodeUnstageVolume."""

    FIELDS: ClassVar[str] = "volume_id=1:s path=2:s"
    volume_id: str = ""
    path: str = ""
