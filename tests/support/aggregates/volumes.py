"""States and commands of volumes."""

from engine.aggregates.volume import (
    CreateVolume,
    ReferenceVolume,
    ReleaseVolume,
    RemoveVolume,
    ReportVolumeRemoved,
    ReportVolumeRemoveFailed,
)

ONE, OTHER = "4f5e" * 16, "77aa" * 16
NAMED = {"name": "data"}
CREATE = CreateVolume(**NAMED, at=1, driver="local", options={"type": "nfs"}, labels={"a": "b"}, anonymous=False)
OF_NFS = CreateVolume(**NAMED, at=1, driver="nfs", options={}, labels={}, anonymous=False)
USE, USE_TOO = ReferenceVolume(**NAMED, container_id=ONE), ReferenceVolume(**NAMED, container_id=OTHER)
LEAVE = ReleaseVolume(**NAMED, container_id=ONE)
REMOVE = RemoveVolume(**NAMED, at=2)
REMOVED = ReportVolumeRemoved(**NAMED)
REMOVE_FAILED = ReportVolumeRemoveFailed(**NAMED, error="busy")
