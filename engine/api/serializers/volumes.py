"""Volumes in Docker's format. Source: Engine API `Volume`, `VolumeListResponse`."""

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

import msgspec

from engine.aggregates.volume import VolumeState
from engine.api.serializers.swarm import meta
from engine.api.serializers.times import rfc3339_nano
from engine.lib.printable import printable_lines

if TYPE_CHECKING:  # loaded only by a manager
    from engine.aggregates.swarm.volume import ClusterVolumeState


class CreateVolumeBody(msgspec.Struct, frozen=True, kw_only=True, rename="pascal"):
    """The body of `POST /volumes/create`. All fields are optional."""

    name: str = ""
    driver: str = ""
    driver_opts: Mapping[str, str] | None = None
    labels: Mapping[str, str] | None = None
    cluster_volume_spec: Mapping[str, Any] | None = None


def volume(state: VolumeState, mountpoint: str, size: int | None = None) -> dict[str, Any]:
    """Return a local volume, with `UsageData` if its size in bytes is given."""
    document: dict[str, Any] = {
        "CreatedAt": rfc3339_nano(state.created_at // 1_000_000_000 * 1_000_000_000),
        "Driver": state.driver,
        "Labels": dict(state.labels) or None,
        "Mountpoint": mountpoint,
        "Name": state.name,
        "Options": dict(state.options) or None,
        "Scope": "local",
    }
    if size is not None:
        document["UsageData"] = {"RefCount": len(state.references), "Size": size}
    return document


def cluster_volume(state: ClusterVolumeState) -> dict[str, object]:
    settings = state.settings
    details: dict[str, object] = {
        "ID": state.id,
        **meta(state.version, state.created_at, state.updated_at),
        "Spec": settings.spec,
    }
    if state.info is not None:
        details["Info"] = state.info
    if state.publications:
        details["PublishStatus"] = [
            {
                "NodeID": node_id,
                "State": publication.state.value,
                **({"PublishContext": publication.context} if publication.context else {}),
            }
            for node_id, publication in state.publications.items()
        ]
    return {
        "ClusterVolume": details,
        "CreatedAt": details["CreatedAt"],
        "Driver": settings.driver,
        "Labels": settings.labels or None,
        "Mountpoint": "",
        "Name": state.name,
        "Options": settings.driver_opts or None,
        "Scope": "global",
        **(
            {"Status": {"State": state.status.value, "Error": printable_lines(state.pending_error)}}
            if state.pending_error
            else {}
        ),
    }
