"""Decides which versions a rollback holds back, so that `docker upgrade` does not deploy them again. Pure."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence

from msgspec.structs import replace

from engine.aggregates.container.state import ContainerState
from engine.aggregates.deployment import Member, Version
from engine.aggregates.values.ids import ImageID
from engine.planning.rollback.essential import Services
from engine.planning.rollback.members import last_state, version_of
from engine.planning.rollback.observations import Now, recent_trouble_of
from engine.planning.rollback.tags import digests_of
from engine.projections.views import Views

_BAD_COMMAND_CODES = (126, 127)
"""Any other failure of a start, such as a taken port, may be the host's."""


def held_back(
    ending: Sequence[Member], wanted: Sequence[Member], views: Views, now: Now
) -> tuple[tuple[Version, ...], ...]:
    """Return the `Rollback.held_back` of a rollback from the members `ending` to the members `wanted`."""
    newer = _versions(ending, views)
    older = _versions(wanted, views)
    changed = {service for service, version in newer.items() if older.get(service) != version}
    states = [(member, state) for member in ending if (state := last_state(member.container_id, views))]
    services = Services.of(ending, views)

    failed = {member.service for member in ending if member.failure}
    troubled = {member.service for member, state in states if recent_trouble_of(state, now)}
    causes = {service: services.with_dependencies([service]) & changed for service in failed | changed}
    suspects = {service for service in failed if causes[service]} or (troubled & changed) or changed

    combinations = set()
    for suspect in suspects:
        combination = {suspect} if suspect in changed else causes[suspect]
        has_run = any(_has_run(member, state) for member, state in states if member.service in combination)
        if has_run and not _has_host_failed(causes[suspect], states):
            combinations.add(tuple(sorted(combination)))
    hooks = {member.service: member.hook.images for member in ending if member.hook}
    return tuple(
        tuple(_completed(newer[service], hooks.get(service, {}), views) for service in combination)
        for combination in sorted(combinations)
    )


def _completed(version: Version, hook_images: Mapping[str, ImageID], views: Views) -> Version:
    """Add what a container does not tell. The digests identify the images also after their removal."""
    image_ids = (version.image_id, *version.mounted_image_ids, *hook_images.values())
    return replace(version, hook_images=hook_images, digests=digests_of(image_ids, views.images))


def _versions(members: Iterable[Member], views: Views) -> dict[str, Version]:
    states = ((member.service, last_state(member.container_id, views)) for member in members)
    return {service: version for service, state in states if state and (version := version_of(state))}


def _has_run(member: Member, state: ContainerState) -> bool:
    return state.run > 0 or (member.hook is not None and member.hook.has_run)


def _has_host_failed(services: Collection[str], states: Iterable[tuple[Member, ContainerState]]) -> bool:
    """Return whether one of the services could not be started, for a reason that may not be its version's."""
    return any(
        state.run and not state.has_been_started and state.exit_code not in _BAD_COMMAND_CODES
        for member, state in states
        if member.service in services
    )
