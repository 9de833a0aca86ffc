"""Interfaces that look up the user of a process, and the devices of the host. Both only read."""

from collections.abc import Sequence
from typing import Protocol

from engine.drivers.interfaces.runtime import RootFilesystem
from engine.formats.oci.cdi import Specification
from engine.formats.oci.resources import DeviceNode
from engine.formats.oci.spec import Identity


class Identities(Protocol):
    """Users and groups, from the container's own files."""

    async def resolve(self, user: str, groups: Sequence[str], rootfs: RootFilesystem) -> Identity:
        """Look up a user and its groups.

        Args:
            user: Docker's `user[:group]`, by name or number.
            groups: Additional groups.
            rootfs: The root file system with the passwd and group files.

        Raises:
            DriverError: INVALID, such as `unable to find user x: no matching entries in passwd file`.
        """
        ...

    async def resolve_running(
        self, user: str, groups: Sequence[str], rootfs: RootFilesystem, container_id: str, pid: int
    ) -> Identity:
        """Like `resolve`, with the files that `pid`, the first process of a running container, sees.

        Raises:
            DriverError: Also if the container's file system does not answer in time.
        """
        ...

    async def owner_in_image(self, path: str, rootfs: RootFilesystem) -> tuple[int, int]:
        """Return the uid and gid that a path has in a container's image; (0, 0) if it does not exist.

        Raises:
            DriverError: The path cannot be resolved, for example because of a loop of links.
        """
        ...


class HostDevices(Protocol):
    """Devices under the host's /dev."""

    async def find(self, path_on_host: str, path_in_container: str, access: str) -> tuple[DeviceNode, ...]:
        """Return the device at a path, or all devices below a directory.

        Raises:
            DriverError: INVALID if the path is not a device.
        """
        ...

    async def all(self) -> tuple[DeviceNode, ...]:
        """Return all devices, for privileged containers."""
        ...

    async def numbers(self, path: str) -> tuple[int, int]:
        """Return (major, minor) of a path. Raises DriverError if it does not exist."""
        ...

    async def specifications(self, folders: Sequence[str]) -> tuple[list[Specification], list[str]]:
        """Return the CDI specifications in these folders, and a sentence for each invalid file."""
        ...

    async def programs(self, names: Sequence[str]) -> dict[str, str]:
        """Return the paths of those of these vendors' programs that are on the engine's PATH, by name."""
        ...
