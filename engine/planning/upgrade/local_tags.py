"""Decides where the tags on this host point, so that a plain `compose up` deploys what a project already runs. Pure.

An upgrade sets a tag just before it deploys the image, and its rollback puts the tag back. A build moves its tag at
once, so that is put back until the image is deployed. An image that has lost its tag in these ways, and that no
registry has, is *set aside*: the project's record still leads to it.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping

from engine.aggregates.catalog import CONTAINER
from engine.aggregates.container.state import ContainerState
from engine.aggregates.upgrade import UpgradeState
from engine.aggregates.values.container.compose import project_of
from engine.aggregates.values.ids import ImageID
from engine.aggregates.values.image.reference import parse
from engine.aggregates.values.upgrade import TagMove, Version
from engine.lib.errors import Rejected
from engine.projections.images import Images
from engine.projections.views import Views


def tag_of(name: str) -> str:
    """Return the canonical tag for an image's name in a Compose file; "" for an id, a digest or an invalid name."""
    try:
        reference = parse(name)
    except Rejected:
        return ""
    return "" if reference.digest or reference.looks_like_id else str(reference.with_default_tag())


def tagged_id(name: str, images: Images) -> ImageID:
    """Return the id of the image that has a name on this host, or ""."""
    image = images.lookup(name)
    return image.image_id if image else ImageID("")


def running_tags(containers: Iterable[ContainerState]) -> Iterator[tuple[str, ImageID]]:
    """Yield each tag with which one of these containers was created, with the image that it got."""
    for state in containers:
        mounted = ((point.source, point.image_id) for point in state.mounts if point.image_id)
        for name, image_id in ((state.config.image, state.image_id), *mounted):
            if tag := tag_of(name):
                yield tag, image_id


def to_put_back(former: Mapping[str, ImageID], unwanted: Collection[ImageID], views: Views) -> dict[str, ImageID]:
    """Return those `former` images by tag whose tags now have an `unwanted` image that no container uses under them."""
    moves = {}
    for tag, image_id in former.items():
        present_id = tagged_id(tag, views.images)
        users = (*views.containers.using_image(present_id), *views.containers.mounting_image(present_id))
        if present_id in unwanted and (tag, present_id) not in running_tags(users) and views.images.get(image_id):
            moves[tag] = image_id
    return moves


def undone_moves(state: UpgradeState) -> list[TagMove]:
    """Return the moves of the upgrades that the rollback in progress takes back, oldest first."""
    assert state.rollback is not None
    upgrades = (upgrade for upgrade in (*state.kept, state.open) if upgrade and upgrade.number >= state.rollback.number)
    return [move for upgrade in upgrades for move in upgrade.tag_moves]


def after_rollback(state: UpgradeState, views: Views) -> dict[str, ImageID]:
    """Return the tags to put back, each with its image, once a rollback has restored the old containers."""
    assert state.rollback is not None
    moves = undone_moves(state)
    former = {move.tag: move.old for move in reversed(moves)}
    former.update(running_tags(views.containers.of_scope(state.scope)))
    replaced = {image_id for member in state.rollback.former for image_id in member.images}
    of_others = set(running_tags(_taken_down(views)))  # Their next `up` must not start an older version.
    former = {tag: old for tag, old in former.items() if (tag, tagged_id(tag, views.images)) not in of_others}
    return to_put_back(former, replaced.union(move.new for move in moves), views)


def _taken_down(views: Views) -> Iterable[ContainerState]:
    """Return the last containers of the Compose projects that have none now, as far as undo remembers them."""
    records = (record.removed for record in views.kept.listed() if record.removed.container)
    states = (CONTAINER.evolve(CONTAINER.initial(removed.key), removed.container) for removed in records)
    down = (state for state in states if project_of(state.config.labels) and not views.containers.of_scope(state.scope))
    return {state.role: state for state in sorted(down, key=lambda state: state.created_at)}.values()


def still_aside(moves: Iterable[TagMove], images: Images) -> tuple[TagMove, ...]:
    """Return the last move of each tag, if the tag has its old image, and only this record leads to the new one."""
    return tuple(
        move
        for move in {move.tag: move for move in moves}.values()
        if tagged_id(move.tag, images) == move.old != move.new and images.get(move.new) and not move.is_pulled
    )


def has_its_tags(version: Version, images: Images) -> bool:
    """Return whether `compose up` would find a version's images under their names, or would fetch them again."""
    return all(tagged_id(name, images) in ("", image_id) for name, image_id in version.images.items())


def exposed_after_rollback(state: UpgradeState, images: Images) -> set[str]:
    """Return the services to which a plain `compose up` would give images or settings that a rollback holds back."""
    rollback = state.rollback
    assert rollback is not None
    restored = {(member.service, member.config_hash) for member in rollback.wanted}
    reconfigured = {
        member.service for member in rollback.former if (member.service, member.config_hash) not in restored
    }
    newest = {version.service: version for version in rollback.held_versions if state.is_of_compose}
    return {name for name, version in newest.items() if name in reconfigured or has_its_tags(version, images)}


def exposed_elsewhere(project: str, moves: Iterable[TagMove], views: Views) -> dict[str, set[str]]:
    """Return the services of other projects whose tags an upgrade has moved to an image that they hold back.

    The result has their names by the name of the project.
    """
    moved = {(move.tag, move.new) for move in moves}
    exposed: dict[str, set[str]] = {}
    holding = (state for state in views.upgrades if state.held_versions and state.is_of_compose)
    for state in (state for state in holding if state.project != project):
        running = set(running_tags(views.containers.of_scope(state.scope)))
        unwanted = {(tag, image_id) for tag, image_id in moved - running if tag in dict(running)}
        for version in state.held_versions:
            if not unwanted.isdisjoint((tag_of(name), image_id) for name, image_id in version.images.items()):
                exposed.setdefault(state.project, set()).add(version.service)
    return exposed
