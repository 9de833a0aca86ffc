"""Implements `docker commit`, which turns a container's changes into the top layer of a new image.

The commit is first recorded as begun, and the container is paused if requested. Then the layer and the image
configuration are written. Finally, one transaction records the image, its names and the success. A failure is recorded
too. A container that a commit has paused is unpaused when its last commit ends. After a crash, `recover` marks
unfinished commits as failed, and their files are garbage-collected.

Source: moby daemon/commit.go, image/image.go NewChildImage.
"""

from collections.abc import Sequence
from typing import Any

import msgspec
import trio

from engine.aggregates.catalog import CONTAINER
from engine.aggregates.container import commands as c
from engine.aggregates.container.lifecycle import Status
from engine.aggregates.container.merge import inherit
from engine.aggregates.container.state import ContainerState
from engine.aggregates.decider import Cause
from engine.aggregates.values.container.config import ContainerConfig
from engine.aggregates.values.ids import DiffID, Digest, ImageID
from engine.aggregates.values.image.commit import CommitRequest
from engine.aggregates.values.image.descriptor import DOCKER_CONFIG, descriptor_of
from engine.aggregates.values.image.layers import chain_id
from engine.aggregates.values.image.manifest import match_config_keys, parse_image_config
from engine.drivers.interfaces.storage import StoredLayer, VerifiedLayer, chunks_of
from engine.eventlog.store import StateStore
from engine.lib.errors import Reason, Rejected, most_relevant_error
from engine.lib.gocompat import json_matching
from engine.lib.gocompat.rfc3339 import fixed_time_of
from engine.projections.images import Resolved
from engine.reactors.image.content.holds import Hold
from engine.reactors.image.content.recorded_layers import RecordedLayers
from engine.reactors.image.content.staging import StagingArea
from engine.reactors.image.content.transfers import NAME
from engine.reactors.image.drivers import ImageDrivers
from engine.reactors.image.pull import add_image, check_config
from engine.reactors.image.registrar import ImageRegistrar
from engine.reactors.volume.freezing import wait_until_released

EMPTY_TAR = DiffID("sha256:5f70bf18a086007016e948b04aed3b82103a36bea41755b6cddfaf10ace3c6ef")
"""1,024 zeros: a container without changes adds a step to the history, but no layer."""


class ImageCommitter:
    """Creates images from containers."""

    def __init__(
        self, store: StateStore, drivers: ImageDrivers, registrar: ImageRegistrar, staging: StagingArea
    ) -> None:
        self._store = store
        self._rootfs = drivers.rootfs
        self._blobs = drivers.blobs
        self._layers = drivers.layers
        self._recorded = RecordedLayers(store.views.images, drivers.layers)
        self._dockerfiles = drivers.dockerfiles
        self._registrar = registrar
        self._staging = staging

    async def recover(self) -> None:
        """Mark each `docker commit` that the previous engine left unfinished as failed, and end any pause it caused."""
        for state in list(self._store.views.containers):
            for commit_id in state.commits:
                failed = self._failure_report(state, commit_id, "interrupted by a restart of the engine")
                await self._store.report(NAME, "start-up", failed)

    async def commit(self, state: ContainerState, request: CommitRequest, cause: Cause) -> ImageID:
        """Create the image, and return its id. A failure leaves nothing behind.

        Raises:
            Rejected: The changes are invalid, the container is being removed, or its image is missing.
            DriverError: The layer cannot be written.
        """
        parent = self._parent(state)
        state = self._store.unsealed(state)
        container_config = self._config_of(state)
        config = request.config or container_config
        if request.changes:
            config = await self._dockerfiles().apply_changes(config, request.changes)
        config = inherit(config, container_config)
        if request.pause:
            await wait_until_released(self._store, state.container_id)
        commit_id = self._store.entropy.hex_id()
        begin = c.CommitContainer(
            container_id=state.container_id,
            at=self._store.clock.now_ns(),
            commit_id=commit_id,
            reference=str(request.reference or ""),
            pause=request.pause,
        )
        with trio.CancelScope(shield=True):  # a cancellation does not undo the intent, which then needs its outcome
            begun = await self._store.log.execute(begin, cause=cause)
        reactor_cause = Cause(actor=f"reactor:{NAME}", correlation=cause.correlation, causation=f"@{begun.position}")
        try:
            await self._wait_until_paused(state)
            async with self._staging.hold() as hold:
                image_id = await self._create_image(state, parent, config, request, commit_id, hold, reactor_cause)
        except BaseException as error:
            failure = most_relevant_error(error)
            message = "cancelled by the client" if isinstance(failure, trio.Cancelled) else str(failure)
            with trio.CancelScope(shield=True):
                failed = self._failure_report(state, commit_id, message or type(failure).__name__)
                await self._store.record_outcome(failed, cause=reactor_cause)
            raise
        await self._wait_until_resumed(state)
        return image_id

    def _parent(self, state: ContainerState) -> Resolved:
        parent = self._store.views.images.get(state.image_id)
        if parent is None:
            raise Rejected(Reason.NOT_FOUND, f"No such image: {state.image_id}")
        return self._store.views.images.resolve_image(parent, state.config.image)

    def _config_of(self, state: ContainerState) -> ContainerConfig:
        if state.env is None:
            return state.config
        env = msgspec.json.decode(self._store.vault.decrypt(state.env), type=tuple[str, ...])
        return msgspec.structs.replace(state.config, env=env)

    async def _wait_until_paused(self, state: ContainerState) -> None:
        """Wait until a pause in progress has its outcome. Raises Rejected if it failed."""
        failures = state.freeze_failures
        current: ContainerState = await self._store.pump.outcome(
            CONTAINER, state.container_id, lambda current: current.status is not Status.PAUSING
        )
        if current.freeze_failures > failures:
            raise Rejected(Reason.SYSTEM, f"Cannot pause container {state.container_id}: {current.freeze_error}")

    async def _wait_until_resumed(self, state: ContainerState) -> None:
        """Wait until the container runs again, which moby also does before it responds."""
        await self._store.pump.outcome(
            CONTAINER, state.container_id, lambda current: current.status is not Status.UNPAUSING
        )

    async def _create_image(
        self,
        state: ContainerState,
        parent: Resolved,
        config: ContainerConfig,
        request: CommitRequest,
        commit_id: str,
        hold: Hold,
        cause: Cause,
    ) -> ImageID:
        parent_id = parent.image.image_id
        await hold.add((Digest(parent_id), *(layer.blob.digest for layer in parent.layers)), parent.image.chain)
        inherited = match_config_keys(json_matching.parse(await self._blobs.read(Digest(parent_id))))
        await self._rootfs.prepare(
            state.container_id,
            state.layers,
            volatile=state.host.auto_remove,
            limit_bytes=state.host.limit_bytes,
            must_exist=state.has_durable_layer,
        )
        layer = await self._rootfs.diff_layer(state.container_id, hold.add)
        if self._store.container(state.container_id).status in (Status.REMOVING, Status.REMOVED, Status.ABSENT):
            raise Rejected(Reason.CONFLICT, f"container {state.container_id} was removed while it was committed")
        at = self._store.clock.now_ns()
        body = msgspec.json.encode(child_config(inherited, state, config, request, layer.diff_id, at))
        descriptor = descriptor_of(body, DOCKER_CONFIG)
        await hold.add((descriptor.digest,))
        await self._blobs.ingest(chunks_of(body), descriptor.digest)
        parsed = parse_image_config(body)
        check_config(parsed, len(parent.layers) + (layer.diff_id != EMPTY_TAR))
        layers = await self._stack_layer(parent, layer, hold)
        add = add_image(parsed, descriptor, layers, at=at, origin="commit", parent=parent_id)
        done = c.ReportCommitted(
            container_id=state.container_id,
            at=at,
            commit_id=commit_id,
            image_id=add.image_id,
            reference=str(request.reference or ""),
            comment=request.comment,
        )
        names = (request.reference,) if request.reference is not None else ()
        await self._registrar.add(add, cause=cause, names=names, also=(done,))
        return add.image_id

    async def _stack_layer(self, parent: Resolved, layer: VerifiedLayer, hold: Hold) -> tuple[StoredLayer, ...]:
        inherited = await self._recorded.all_verified(parent.layers, hold)
        if layer.diff_id == EMPTY_TAR:
            return inherited
        below = parent.layers[-1].chain_id if parent.layers else None
        chain = chain_id(below, layer.diff_id)
        await hold.add(layers=(chain,))
        top = await self._layers.unpack(layer.blob.digest, layer.blob.media_type, layer.diff_id, below)
        return (*inherited, top)

    def _failure_report(self, state: ContainerState, commit_id: str, error: str) -> c.ReportCommitFailed:
        now = self._store.clock.now_ns()
        return c.ReportCommitFailed(container_id=state.container_id, at=now, commit_id=commit_id, error=error)


def child_config(
    parent: dict[str, Any],
    state: ContainerState,
    config: ContainerConfig,
    request: CommitRequest,
    diff_id: DiffID,
    at: int,
) -> dict[str, Any]:
    """Return the configuration JSON of the image that `docker commit` creates.

    The platform comes from the parent image. The commit adds a step to the parent's history, and a layer unless the
    container has no changes. `config` supplies the defaults for containers, such as the command and the environment.
    """
    created = fixed_time_of(at)
    step: dict[str, Any] = {"created": created, "created_by": " ".join(state.config.cmd or ())}
    step |= {key: value for key, value in (("author", request.author), ("comment", request.comment)) if value}
    diff_ids: Sequence[str] = parent.get("rootfs", {}).get("diff_ids") or ()
    if diff_id == EMPTY_TAR:
        step["empty_layer"] = True
    else:
        diff_ids = (*diff_ids, diff_id)
    inherited_keys = ("architecture", "variant", "os", "os.version", "os.features")
    return {
        **{key: parent[key] for key in inherited_keys if parent.get(key)},
        **({"author": request.author} if request.author else {}),
        "config": msgspec.to_builtins(config),
        "container": state.container_id,
        "created": created,
        "history": [*(parent.get("history") or ()), step],
        "rootfs": {"type": "layers", "diff_ids": list(diff_ids)},
    }
