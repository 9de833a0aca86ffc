"""Gives the names and manifests that versions up to 0.5 have recorded in the streams of images their own streams."""

import trio

from engine.aggregates.catalog import IMAGE, NAME
from engine.aggregates.decider import Command
from engine.aggregates.system.names import NameKind, ReleaseName
from engine.eventlog.store import StateStore
from engine.projections.legacy_images import LegacyImages


async def separate_names(store: StateStore) -> list[Command]:
    legacy = LegacyImages()

    def fold(image_ids: tuple[str, ...]) -> None:
        for image_id in image_ids:
            for recorded in store.log.history(IMAGE.stream(image_id)):
                legacy.apply(recorded)

    if image_ids := store.log.live(IMAGE):
        await trio.to_thread.run_sync(fold, image_ids)
    commands = list(legacy.conversion(store.views.images))
    for key in store.log.live(NAME):
        kind, _, name = key.partition("/")
        if kind == NameKind.IMAGE.value:
            commands.append(ReleaseName(kind=NameKind.IMAGE, name=name, owner=store.log.state(NAME, key).owner))
    return commands
