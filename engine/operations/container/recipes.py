"""Reads and amends the recipes of containers (aggregates/values/container/recipe.py). Functions raise DriverError."""

from collections.abc import Mapping, Sequence
from contextlib import suppress

import msgspec

from engine.aggregates.container.commands import AmendRecipe
from engine.aggregates.decider import Cause
from engine.aggregates.values.container.compose import is_hook, owning_project, project_scope, service_name
from engine.aggregates.values.container.config import ContainerConfig
from engine.aggregates.values.container.recipe import CopiedFile, Gap, Recipe
from engine.aggregates.values.ids import ContainerID
from engine.eventlog.store import StateStore
from engine.lib.errors import Rejected
from engine.projections.views import Views


def requested_config(store: StateStore, recipe: Recipe) -> ContainerConfig:
    return msgspec.json.decode(store.vault.decrypt(recipe.config), type=ContainerConfig)


def copied_files(store: StateStore, recipe: Recipe) -> list[CopiedFile]:
    return [msgspec.msgpack.decode(store.vault.decrypt(value), type=CopiedFile) for value in recipe.files.values()]


async def record_copy(
    store: StateStore, container_id: ContainerID, files: Sequence[CopiedFile] | None, cause: Cause
) -> None:
    """Add files to a container's recipe. None stands for files that cannot be kept."""
    if (recipe := store.newest(container_id).recipe) is None:
        return
    changed = {}
    for file in files or ():
        plaintext = msgspec.msgpack.encode(file)
        if file.path not in recipe.files or store.vault.decrypt(recipe.files[file.path]) != plaintext:
            changed[file.path] = await store.vault.encrypt(recipe.config.owner, plaintext)
    command = AmendRecipe(container_id=container_id, files=changed, gap=Gap.FILES if files is None else None)
    with suppress(Rejected):  # The container was removed meanwhile.
        await store.log.execute(command, cause=cause)


def about_hook(labels: Mapping[str, str] | None, views: Views) -> list[AmendRecipe]:
    """Return the commands that mark the containers of a service, if these are the labels of one of its hooks."""
    states = views.containers.of_scope(project_scope(owning_project(labels))) if is_hook(labels) else ()
    of_service = (state for state in states if state.service == service_name(labels))
    return [AmendRecipe(container_id=state.container_id, gap=Gap.HOOK) for state in of_service]
