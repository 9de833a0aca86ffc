"""The nodes that have the data of the local volumes with one name. Stored in the swarm's log.

A volume's *home* is the node on which a service has used it. Homes are recorded by the service's name, so they outlive
the service, and two services that are placed on different nodes can each have a volume with the same name.
"""

from collections.abc import Mapping
from typing import ClassVar, assert_never, override

import msgspec
from msgspec.structs import replace

from engine.aggregates.decider import Command, Decider, Event
from engine.aggregates.values.swarm.cluster import BINDS_VOLUMES_SINCE, NodeID


class VolumeHome(msgspec.Struct, frozen=True, kw_only=True):
    """The node that has a service's volume.

    Attributes:
        hostname: The node's name, for messages after the node is removed.
        engine_id: The id of the node's engine, which stays the same when the node joins again.
        is_written: Whether a task has had a container there. Until then, the service is free again if its task ends.
    """

    node_id: NodeID
    hostname: str
    engine_id: str
    is_written: bool


class HomeCommand(Command, frozen=True, kw_only=True):
    volume: str
    service: str

    @property
    @override
    def key(self) -> str:
        return self.volume


class BindVolume(HomeCommand, frozen=True, kw_only=True):
    home: VolumeHome


class ReleaseVolume(HomeCommand, frozen=True, kw_only=True):
    reason: str


class VolumeBound(Event, frozen=True, kw_only=True):
    """The task of a service runs only on the node that has its volume."""

    NAME: ClassVar[str] = "volume_home.bound"
    PROTOCOL: ClassVar[int] = BINDS_VOLUMES_SINCE
    service: str
    home: VolumeHome


class VolumeReleased(Event, frozen=True, kw_only=True):
    """The volume no longer keeps a service on its node. The data stays there."""

    NAME: ClassVar[str] = "volume_home.released"
    PROTOCOL: ClassVar[int] = BINDS_VOLUMES_SINCE
    service: str
    reason: str


class VolumeHomeState(msgspec.Struct, frozen=True, kw_only=True):
    """The homes of the volumes with one name.

    Attributes:
        homes: By the name of the service.
    """

    volume: str
    homes: Mapping[str, VolumeHome] = {}
    has_ended: bool = False


def evolve(state: VolumeHomeState, event: VolumeBound | VolumeReleased) -> VolumeHomeState:
    homes = {service: home for service, home in state.homes.items() if service != event.service}
    if isinstance(event, VolumeBound):
        homes[event.service] = event.home
    return replace(state, homes=homes, has_ended=not homes)


def decide(state: VolumeHomeState, command: BindVolume | ReleaseVolume) -> tuple[Event, ...]:
    home = state.homes.get(command.service)
    match command:
        case BindVolume():
            return () if home == command.home else (VolumeBound(service=command.service, home=command.home),)
        case ReleaseVolume():
            return () if home is None else (VolumeReleased(service=command.service, reason=command.reason),)
        case _:
            assert_never(command)


DECIDER: Decider[VolumeHomeState] = Decider(
    name="volume_home",
    initial=lambda key: VolumeHomeState(volume=key),
    decide=decide,
    evolve=evolve,
    terminal=lambda state: state.has_ended,
    commands=(BindVolume, ReleaseVolume),
    events=(VolumeBound, VolumeReleased),
)
