"""How a client has created a container, so that the engine can create the same one from a newer image.

A container's own configuration is merged with its image's, and does not show which of the two a setting came from.
"""

import enum
from collections.abc import Mapping

import msgspec
from msgspec.structs import replace

from engine.aggregates.values.encrypted import EncryptedValue

FILES_BYTES_MAX = 1 << 20
ENTRY_BYTES = 256
"""What each copied file counts towards that limit in addition to its content."""


class Gap(enum.Enum):
    """Why a recipe is not all that its client has done for the container."""

    FILES = "files"
    """The files that were copied in are too large to keep, or are devices or pipes."""
    HOOK = "hook"
    """Compose has run a `pre_start` hook for it."""


class CopiedFile(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A file, folder or symbolic link that a client has copied into a stopped container, outside its mounts.

    Attributes:
        path: The absolute path by which the client has named it.
        mode: The type and the permissions, as `stat` has them.
        content: For a link, its target.
        is_of_user: The client has asked for the container's user as the owner, instead of `uid` and `gid`.
        is_late: It was first copied after the container had run. A successor gets it only if it is still there.
    """

    path: str
    mode: int
    uid: int
    gid: int
    content: bytes = b""
    is_of_user: bool = False
    is_late: bool = False


class Recipe(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """What a client has asked for, apart from the settings that no image changes, such as mounts and limits.

    Attributes:
        config: The `ContainerConfig` of the request, as JSON.
        uid: The user of the host who has sent it; None for a client in a container or on the network.
        platform: The platform that the request has named, or "".
        writable_submounts: The request's API version leaves the mounts below a read-only bind writable.
        files: The latest `CopiedFile` at each path, as MessagePack.
        has_consent: A person has asked for an update of this container outside Compose, or of a predecessor.
    """

    config: EncryptedValue
    uid: int | None = None
    platform: str = ""
    writable_submounts: bool = False
    files: Mapping[str, EncryptedValue] = {}
    gap: Gap | None = None
    has_consent: bool = False

    def amended(self, files: Mapping[str, EncryptedValue], gap: Gap | None, *, has_consent: bool) -> Recipe:
        files = {} if gap else {**self.files, **files}
        return replace(self, files=files, gap=gap, has_consent=self.has_consent or has_consent)

    def has_room_for(self, files: Mapping[str, EncryptedValue]) -> bool:
        return sum(len(value.box) for value in {**self.files, **files}.values()) <= FILES_BYTES_MAX
