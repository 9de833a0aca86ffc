"""Replaces containers by ones that are created from their recipes and newer images, and starts them in order.

In an upgrade without Compose, this takes the place of `compose up`.
"""

from collections.abc import Collection, Mapping
from typing import NamedTuple

import trio
from msgspec.structs import replace

from engine.aggregates.container.state import ContainerState
from engine.aggregates.decider import Cause
from engine.aggregates.values.container.compose import IMAGE_LABEL
from engine.aggregates.values.ids import ContainerID
from engine.eventlog.store import StateStore
from engine.lib.errors import DriverError, Reason, Rejected
from engine.operations.container.dependencies import DependencyWait
from engine.operations.container.lifecycle import ContainerOperations
from engine.operations.project.blueprints import Blueprints
from engine.planning.container.start_order import DependencyGraph

_FOREVER_S = 1 << 30
"""The check of the upgrade has the deadline."""


class ContainerTools(NamedTuple):
    """The operations with which containers are replaced or restored."""

    blueprints: Blueprints
    containers: ContainerOperations

    async def start(self, state: ContainerState, cause: Cause) -> None:
        """Start a container unless it runs. Raises Rejected and DriverError."""
        try:
            await self.containers.start(state, cause)
        except Rejected as error:
            if error.reason is not Reason.NOT_MODIFIED:
                raise


class Succession:
    """The replacements and starts of one upgrade.

    Args:
        states: The containers to start, or to replace and start.
        image_ids: The new image of each service whose containers are replaced.
    """

    def __init__(
        self, store: StateStore, tools: ContainerTools, states: Collection[ContainerState], image_ids: Mapping[str, str]
    ) -> None:
        self._store = store
        self._tools = tools
        self._image_ids = image_ids
        ordered = DependencyGraph(store.views.containers).in_start_order(states)
        self._to_replace = [state.container_id for state in ordered if state.service in image_ids]
        self._to_start = [state.container_id for state in ordered]
        self._successors: dict[str, ContainerID] = {}

    async def deploy(self, cause: Cause, requester: Cause) -> str:
        """Do what is left to do, and return why that has failed, or "". `docker undo` shows the `requester`."""
        store = self._store
        dependencies = DependencyWait(store, _FOREVER_S)
        try:
            while self._to_replace:
                state = store.container(self._to_replace[0])
                with trio.CancelScope(shield=True):  # It could not be repeated once the container is removed.
                    await self._replace(state, cause, requester)
                self._to_replace.pop(0)
                await trio.lowlevel.checkpoint()
            while self._to_start:
                state = store.container(self._successors.get(self._to_start[0], self._to_start[0]))
                if problem := await dependencies.wait(state):
                    return f"{state.name} was not started: {problem}"
                await self._tools.start(state, cause)
                self._to_start.pop(0)
        except (Rejected, DriverError) as error:
            step = "recreated" if self._to_replace else "started"
            return f"{state.name} cannot be {step}: {error.message.rstrip('.')}"
        return ""

    async def _replace(self, state: ContainerState, cause: Cause, requester: Cause) -> None:
        """Remove the container first. Under a temporary name, one outside Compose would be another project."""
        blueprints, containers = self._tools
        image_id = self._image_ids[state.service]
        blueprint = await blueprints.describe(state, self._successors)
        config = blueprint.config
        if config.labels and IMAGE_LABEL in config.labels and image_id != state.image_id:
            # Compose compares this with the id of the image, or in later versions with the digest of its manifest.
            manifest = self._store.views.images.resolve(config.image).manifest
            is_id = config.labels[IMAGE_LABEL] == state.image_id
            label = image_id if is_id or manifest is None else manifest.descriptor.digest
            config = replace(config, labels={**config.labels, IMAGE_LABEL: label})
        await containers.remove(state, cause, force=True, volumes=False, requester=requester)
        created = await blueprints.create(replace(blueprint, config=config, image_id=image_id), cause)
        self._successors[state.container_id] = created.id
