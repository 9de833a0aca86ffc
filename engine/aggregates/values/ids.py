"""Types of ids and digests, and the rules for names that users choose.

`ContainerID`, `NetworkID`, `ExecID` and `EndpointID` are 64 lower-case hexadecimal digits; `ImageID` is a Digest of
the image's configuration; `VolumeName` is chosen by the user. Ids are generated in engine/lib/entropy.py.
"""

from typing import NewType

from engine.lib.gocompat import regexp

ContainerID = NewType("ContainerID", str)
NetworkID = NewType("NetworkID", str)
EndpointID = NewType("EndpointID", str)
ExecID = NewType("ExecID", str)
KeptID = NewType("KeptID", str)
"""The id of the record of a removed object (aggregates/kept.py)."""
VolumeName = NewType("VolumeName", str)
Digest = NewType("Digest", str)
ImageID = NewType("ImageID", str)
DiffID = NewType("DiffID", str)
ChainID = NewType("ChainID", str)

RESTRICTED_NAME = regexp.compile(r"[a-zA-Z0-9][a-zA-Z0-9_.-]+")
"""The syntax of container and volume names (moby daemon/names.go)."""

ANONYMOUS_VOLUME = regexp.compile(r"[0-9a-f]{64}")
"""The name of an anonymous volume. Compose passes it to the next container like any other name."""
HEX_ID = regexp.compile(r"[0-9a-f]{64}")
SHA256_DIGEST = regexp.compile(r"sha256:[0-9a-f]{64}")

SHORT_ID_LENGTH = 12
SCRATCH_PREFIX = "scratch"


def scratch_id(process_id: str) -> ContainerID:
    """Return a pseudo container id for the files of a process that is not a container, such as a build step.

    The id begins with `scratch`. The log has no container with this id, and the prefix tells crash recovery that the
    files hold no user data.
    """
    return ContainerID(SCRATCH_PREFIX + process_id[len(SCRATCH_PREFIX) :])


def short(identifier: str) -> str:
    """Shorten an id for display: the first twelve digits of `4f5e...` or `sha256:4f5e...`."""
    return identifier.rpartition(":")[2][:SHORT_ID_LENGTH]
