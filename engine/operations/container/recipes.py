"""Reads and amends the recipes of containers (aggregates/values/container/recipe.py). Functions raise DriverError."""

from collections.abc import Mapping, Sequence
from contextlib import suppress

import msgspec
from msgspec.structs import replace

from engine.aggregates.container.commands import AmendRecipe
from engine.aggregates.container.state import ContainerState
from engine.aggregates.decider import Cause
from engine.aggregates.values.container.compose import is_hook, owning_project, project_scope, service_name
from engine.aggregates.values.container.config import ContainerConfig
from engine.aggregates.values.container.recipe import CopiedFile, Gap, Recipe
from engine.eventlog.store import StateStore
from engine.lib.errors import Rejected
from engine.projections.views import Views


def requested_config(store: StateStore, recipe: Recipe) -> ContainerConfig:
    return msgspec.json.decode(store.vault.decrypt(recipe.config), type=ContainerConfig)


def copied_files(store: StateStore, recipe: Recipe) -> list[CopiedFile]:
    return [msgspec.msgpack.decode(store.vault.decrypt(value), type=CopiedFile) for value in recipe.files.values()]


async def record_copy(
    store: StateStore, state: ContainerState, files: Sequence[CopiedFile] | None, cause: Cause
) -> None:
    """Add files to a container's recipe, or only renew its files if it runs. None stands for too large ones."""
    container_id = state.container_id
    if (recipe := store.newest(container_id).recipe) is None:
        return
    known = {file.path: file for file in copied_files(store, recipe)}
    changed = {}
    for file in (file for file in files or () if file.path in known or not state.alive):
        latest = replace(file, is_late=known.get(file.path, file).is_late)
        if latest != known.get(file.path):
            changed[file.path] = await store.vault.encrypt(recipe.config.owner, msgspec.msgpack.encode(latest))
    gap = Gap.FILES if files is None and not state.alive else None
    command = AmendRecipe(container_id=container_id, files=changed, gap=gap)
    with suppress(Rejected):  # The container was removed meanwhile.
        await store.log.execute(command, cause=cause)


def about_hook(labels: Mapping[str, str] | None, views: Views) -> list[AmendRecipe]:
    """Return the commands that mark the containers of a service, if these are the labels of one of its hooks."""
    states = views.containers.of_scope(project_scope(owning_project(labels))) if is_hook(labels) else ()
    of_service = (state for state in states if state.service == service_name(labels))
    return [AmendRecipe(container_id=state.container_id, gap=Gap.HOOK) for state in of_service]
