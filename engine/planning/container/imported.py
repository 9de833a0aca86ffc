"""What a container that is imported from Docker has, and a new one has not. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

import msgspec
from msgspec.structs import replace

from engine.aggregates.container.commands import CreateContainer
from engine.aggregates.container.events import EarlierRuns
from engine.aggregates.values.container.mounts import MountPoint


class ContainerOrigin(msgspec.Struct, frozen=True, kw_only=True):
    """What dockerd has recorded besides a container's configuration.

    Attributes:
        image: The image's id. The name in the configuration may belong to another image by now.
        created_at: In ns.
        earlier: Its `run` is 0, because the container has not run in this engine.
        mounts: All mounts, also those of `--volumes-from`, whose containers may be gone.
        networks: The id of each network by its name; "" if the container has never joined it.
    """

    image: str
    created_at: int
    earlier: EarlierRuns
    mounts: tuple[MountPoint, ...]
    networks: Mapping[str, str]

    def all_mounts(self, requested: Iterable[MountPoint]) -> tuple[MountPoint, ...]:
        """Return the mounts that dockerd has recorded, with the options that the configuration has for them.

        dockerd reads the configuration only when it creates a container. If either was edited since, the record counts.
        """
        destinations = {recorded.destination for recorded in self.mounts}
        points = {
            each.destination: each for each in requested if each.destination in destinations or each.type == "tmpfs"
        }
        for recorded in self.mounts:
            point = points.get(recorded.destination)
            if point is None or (point.anonymous and not point.mode):  # A VOLUME has no mode, and yields to others.
                points[recorded.destination] = recorded
            elif point.anonymous and recorded.anonymous:
                points[recorded.destination] = replace(point, name=recorded.name, rw=recorded.rw)
            elif point.type in ("bind", "volume") and _access(point) != _access(recorded):
                points[recorded.destination] = recorded
            if recorded.type == "volume" and recorded.driver != "local":  # dockerd does not relabel it by default.
                points[recorded.destination] = replace(points[recorded.destination], mode=recorded.mode)
        return tuple(replace(point, copy_up=False) for point in points.values())

    def applied_to(self, command: CreateContainer) -> CreateContainer:
        """Return the command with the container's dates and last exit, and only the networks that it still had."""
        joined = (each for each in command.networks if each.name in self.networks)
        networks = tuple(replace(each, network_id=self.networks[each.name]) for each in joined)
        return replace(command, at=self.created_at, earlier=self.earlier, networks=networks)


def _access(point: MountPoint) -> tuple[str, str, str, bool]:
    """Return which files a bind or a volume shows, and whether they can be written."""
    return point.source, point.name, point.subpath, point.rw
