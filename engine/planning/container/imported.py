"""The extra state of a container that is imported from Docker, such as its creation time and last exit. Pure."""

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
        created_at: When Docker created the container, in ns.
        earlier: The container's last start and exit in Docker. `earlier.run` is 0, because it has not run in this
            engine.
        mounts: All mounts, also those of `--volumes-from`, whose containers may be gone.
        networks: The id of each network by its name; "" if the container has never joined it.
    """

    image: str
    created_at: int
    earlier: EarlierRuns
    mounts: tuple[MountPoint, ...]
    networks: Mapping[str, str]

    def all_mounts(self, requested: Iterable[MountPoint]) -> tuple[MountPoint, ...]:
        """Return the mounts that dockerd has recorded, with the options of the matching `requested` mounts.

        dockerd derives the mounts from the configuration only once, when it creates the container. If somebody has
        edited its files since, so that the two disagree, the recorded mount wins. Requested tmpfs mounts are
        included even if dockerd has not recorded them.
        """
        destinations = {recorded.destination for recorded in self.mounts}
        points = {
            mount.destination: mount
            for mount in requested
            if mount.destination in destinations or mount.type == "tmpfs"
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
        """Return the command with the creation time and last exit from Docker, and without disconnected networks."""
        joined = (attachment for attachment in command.networks if attachment.name in self.networks)
        networks = tuple(replace(attachment, network_id=self.networks[attachment.name]) for attachment in joined)
        return replace(command, at=self.created_at, earlier=self.earlier, networks=networks)


def _access(point: MountPoint) -> tuple[str, str, str, bool]:
    """Return which files a bind or a volume shows, and whether they can be written."""
    return point.source, point.name, point.subpath, point.rw
