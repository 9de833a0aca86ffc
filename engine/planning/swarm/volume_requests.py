"""Plans the creation and the end of cluster volumes. Messages are those of swarmkit manager/controlapi/volume.go."""

from collections.abc import Sequence

import msgspec
from msgspec.structs import replace

from engine.aggregates.decider import Command
from engine.aggregates.swarm.volume import ClusterVolumeState, CreateClusterVolume, ForgetClusterVolume
from engine.aggregates.system.names import NameKind, ReleaseName, ReserveName
from engine.aggregates.values.swarm.cluster_volume import AccessMode, CapacityRange, VolumeSecret, VolumeSettings
from engine.planning.swarm.specs import choice, require
from engine.planning.volume import check_name
from engine.projections.swarm.views import SwarmViews

SETTINGS_BYTES_MAX = 64 << 10
SECRETS_BYTES_MAX = 512 << 10
"""The most bytes of a volume's secrets, because a node gets the volume with all its secrets as one item."""


def create_cluster_volume(views: SwarmViews, settings: VolumeSettings, volume_id: str, at: int) -> tuple[Command, ...]:
    """Return the transaction that creates a volume. Raises Rejected."""
    spec = settings.spec
    capacity = settings.spec.capacity_range or CapacityRange()
    require(settings.driver, "driver must be specified")
    require(settings.name, "meta: name must be provided")
    check_name(settings.name)
    require(
        len(msgspec.msgpack.encode(settings)) <= SETTINGS_BYTES_MAX,
        f"a spec must be at most {SETTINGS_BYTES_MAX} bytes",
    )
    require(not 0 < capacity.limit_bytes < capacity.required_bytes, "the required capacity exceeds its limit")
    spec = replace(
        spec,
        access_mode=_access_mode(spec.access_mode),
        secrets=resolved_secrets(views, spec.secrets),
        availability=checked_availability(spec.availability),
    )
    return (
        ReserveName(kind=NameKind.VOLUME, name=settings.name, owner=volume_id),
        CreateClusterVolume(volume_id=volume_id, at=at, settings=replace(settings, spec=spec)),
    )


def checked_availability(availability: str) -> str:
    """Return a cluster volume's availability in lower case: `active` (the default), `pause` or `drain`.

    Raises Rejected for any other value.
    """
    return choice(availability, ("active", "pause", "drain"), 'invalid availability: "{}"')


def forget_cluster_volume(volume: ClusterVolumeState, at: int) -> tuple[Command, ...]:
    """Return the commands that finish the removal of a cluster volume: they forget it and release its name.

    The name stays reserved until this last step. Before, the CSI plugin would answer a request for a new volume of that
    name with the old volume.
    """
    return (
        ForgetClusterVolume(volume_id=volume.id, at=at),
        ReleaseName(kind=NameKind.VOLUME, name=volume.name, owner=volume.id),
    )


def _access_mode(mode: AccessMode) -> AccessMode:
    require(mode != AccessMode(), "AccessMode must not be nil")
    require(
        (mode.mount_volume is None) != (mode.block_volume is None),
        "Volume AccessMode must specify either Mount or Block access type",
    )
    return replace(
        mode,
        scope=choice(mode.scope, ("single", "multi"), 'invalid scope: "{}"'),
        sharing=choice(mode.sharing, ("none", "readonly", "onewriter", "all"), 'invalid sharing mode: "{}"'),
    )


def resolved_secrets(views: SwarmViews, references: Sequence[VolumeSecret]) -> tuple[VolumeSecret, ...]:
    """Return a volume's secrets with their ids. Raises Rejected."""
    by_name_or_id = {key: state for state in views.secrets for key in (state.name, state.id)}
    missing = [reference.secret for reference in references if reference.secret not in by_name_or_id]
    require(not missing, f"secret{'s' if len(missing) > 1 else ''} not found: {', '.join(missing)}")
    values = [by_name_or_id[reference.secret].value for reference in references]
    require(all(values), "a volume cannot use the secrets of a driver")
    require(sum(len(value.box) for value in values if value) <= SECRETS_BYTES_MAX, "the volume's secrets are too long")
    return tuple(replace(reference, secret=by_name_or_id[reference.secret].id) for reference in references)
