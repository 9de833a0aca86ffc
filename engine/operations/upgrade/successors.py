"""Replaces containers by ones that are created from their recipes and newer images, and starts them in order.

In an upgrade without Compose, this takes the place of `compose up`.
"""

import io
import stat
import tarfile
from collections.abc import AsyncIterator, Collection, Mapping, Sequence
from typing import NamedTuple

import trio
from msgspec.structs import replace

from engine.aggregates.container.state import ContainerState, with_log_secrets, with_mount_secrets
from engine.aggregates.decider import Cause
from engine.aggregates.values.container.compose import DEPENDS_ON_LABEL, IMAGE_LABEL
from engine.aggregates.values.container.config import HostConfig, NetworkingConfig
from engine.aggregates.values.container.recipe import CopiedFile, Recipe
from engine.aggregates.values.ids import ContainerID
from engine.eventlog.store import StateStore
from engine.lib.clock import SECOND_NS
from engine.lib.errors import DriverError, ErrorKind, Reason, Rejected
from engine.operations.container.create import CreateOperations, CreateOptions
from engine.operations.container.dependencies import DependencyWait
from engine.operations.container.files import ContainerFiles
from engine.operations.container.lifecycle import ContainerOperations
from engine.operations.container.recipes import copied_files, requested_config
from engine.planning.container.create import Request
from engine.planning.container.start_order import DependencyGraph

_FOREVER_S = 1 << 30
"""The check of the upgrade has the deadline."""


class ContainerTools(NamedTuple):
    """The operations with which containers are replaced."""

    creation: CreateOperations
    containers: ContainerOperations
    files: ContainerFiles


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
                await self._start(state, cause)
                self._to_start.pop(0)
        except (Rejected, DriverError) as error:
            step = "created anew" if self._to_replace else "started"
            return f"{state.name} cannot be {step}: {error.message.rstrip('.')}"
        return ""

    async def _start(self, state: ContainerState, cause: Cause) -> None:
        try:
            await self._tools.containers.start(state, cause)
        except Rejected as error:
            if error.reason is not Reason.NOT_MODIFIED:
                raise

    async def _replace(self, state: ContainerState, cause: Cause, requester: Cause) -> None:
        """Remove the container first. Under a temporary name, one outside Compose would be another project."""
        creation, containers, files = self._tools
        recipe = state.recipe
        assert recipe is not None, "a project without recipes is not covered"
        options = CreateOptions(
            platform=recipe.platform,
            writable_submounts=recipe.writable_submounts,
            predecessor=state,
            image_id=self._image_ids[state.service],
        )
        request = self._request(state, recipe, options.image_id)
        copied = [file for file in copied_files(self._store, recipe) if await self._is_wanted(state, file)]
        await containers.remove(state, cause, force=True, volumes=False, requester=requester)
        new_id = self._successors[state.container_id] = (await creation.create(state.name, request, options, cause)).id
        now_s = self._store.clock.now_ns() // SECOND_NS
        for is_of_user, is_late in sorted({(file.is_of_user, file.is_late) for file in copied}):
            chosen = [file for file in copied if (file.is_of_user, file.is_late) == (is_of_user, is_late)]
            terms = {"no_overwrite_dir_non_dir": True, "copy_uid_gid": is_of_user, "is_late": is_late}
            await files.extract(new_id, "/", _archive(chosen, now_s), cause, **terms)

    async def _is_wanted(self, state: ContainerState, file: CopiedFile) -> bool:
        """Return False for a file such as a dump, which was copied in later, and was deleted after its use."""
        try:
            return not file.is_late or bool(await self._tools.files.stat(state.container_id, file.path))
        except DriverError as error:
            if error.kind is not ErrorKind.NOT_FOUND:
                raise
            return False

    def _request(self, state: ContainerState, recipe: Recipe, image_id: str) -> Request:
        """Return the client's request again, with the networks and limits that the container has now."""
        store = self._store
        config = requested_config(store, recipe)
        present = state.config.labels or {}
        labels = {name: present[name] for name in (DEPENDS_ON_LABEL, IMAGE_LABEL) if name in (config.labels or {})}
        if IMAGE_LABEL in labels and image_id != state.image_id:
            # Compose compares this with the id of the image, or in later versions with the digest of its manifest.
            manifest = store.views.images.resolve(config.image).manifest
            is_id = labels[IMAGE_LABEL] == state.image_id
            labels[IMAGE_LABEL] = image_id if is_id or manifest is None else manifest.descriptor.digest
        decrypt = store.vault.decrypt
        host = self._with_new_owners(with_mount_secrets(with_log_secrets(state, decrypt), decrypt).host)
        endpoints = {attachment.name: attachment.opened(decrypt).config for attachment in state.networks}
        if not (endpoints or config.network_disabled or host.network_mode.startswith("container:")):
            host = replace(host, network_mode="none")  # It was disconnected from all.
        return Request(
            config=replace(config, labels=config.labels and {**config.labels, **labels}),
            host=host,
            networking=NetworkingConfig(endpoints_config=endpoints),
        )

    def _with_new_owners(self, host: HostConfig) -> HostConfig:
        def renewed(reference: str) -> str:
            return ":".join(self._successors.get(part, part) for part in reference.split(":"))

        return replace(
            host,
            network_mode=renewed(host.network_mode),
            pid_mode=renewed(host.pid_mode),
            ipc_mode=renewed(host.ipc_mode),
            volumes_from=host.volumes_from and tuple(map(renewed, host.volumes_from)),
        )


async def _archive(files: Sequence[CopiedFile], now_s: int) -> AsyncIterator[bytes]:
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w") as archive:
        for file in files:
            entry = tarfile.TarInfo(file.path.lstrip("/"))
            entry.mode, entry.uid, entry.gid, entry.mtime = stat.S_IMODE(file.mode), file.uid, file.gid, now_s
            if stat.S_ISDIR(file.mode):
                entry.type = tarfile.DIRTYPE
            elif stat.S_ISLNK(file.mode):
                entry.type, entry.linkname = tarfile.SYMTYPE, file.content.decode(errors="surrogateescape")
            else:
                entry.size = len(file.content)
            archive.addfile(entry, io.BytesIO(file.content))
    yield buffer.getvalue()
