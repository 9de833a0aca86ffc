"""Describes a container so that the engine can create it again: from a newer image, or from a backup."""

import io
import stat
import tarfile
from collections.abc import AsyncIterator, Mapping, Sequence
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from engine.aggregates.container.events import EarlierRuns
from engine.aggregates.container.state import ContainerState, with_log_secrets, with_mount_secrets
from engine.aggregates.decider import Cause
from engine.aggregates.values.container.compose import DEPENDS_ON_LABEL, IMAGE_LABEL
from engine.aggregates.values.container.config import ContainerConfig, EndpointConfig, HostConfig, NetworkingConfig
from engine.aggregates.values.container.recipe import CopiedFile, Gap
from engine.aggregates.values.ids import short
from engine.aggregates.values.network.drivers import GATEWAY_NETWORK
from engine.eventlog.store import StateStore
from engine.lib.clock import SECOND_NS
from engine.lib.errors import DriverError, ErrorKind
from engine.operations.container.create import CreatedContainer, CreateOperations, CreateOptions, Heritage
from engine.operations.container.files import ContainerFiles
from engine.operations.container.recipes import copied_files, requested_config
from engine.planning.container.create import Request


class Blueprint(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, rename="pascal"):
    """A container with its secrets in the clear. Backups store it. `Recipe` describes the last attributes.

    Attributes:
        config: What its client has asked for, or without `has_recipe` its merged settings.
        volumes: The name of the volume at each path.
    """

    name: str
    image_id: str
    config: ContainerConfig
    host_config: HostConfig
    networks: dict[str, EndpointConfig | None] = {}
    volumes: dict[str, str] = {}
    has_recipe: bool = False
    files: tuple[CopiedFile, ...] = ()
    uid: int | None = None
    platform: str = ""
    writable_submounts: bool = False
    gap: Gap | None = None
    has_consent: bool = False


class Blueprints(NamedTuple):
    """Makes blueprints, and containers from them. Methods raise Rejected and DriverError."""

    store: StateStore
    creation: CreateOperations
    files: ContainerFiles

    async def describe(self, state: ContainerState, renamed: Mapping[str, str]) -> Blueprint:
        """Describe a container with the networks and limits that it has now. `renamed` replaces the ids of others."""
        store, recipe = self.store, state.recipe
        decrypt = store.vault.decrypt
        host = _with_owners(with_mount_secrets(with_log_secrets(state, decrypt), decrypt).host, renamed)
        networks = {attachment.name: attachment.opened(decrypt).config for attachment in state.networks}
        if host.network_mode != GATEWAY_NETWORK:  # The engine adds it if another network needs it.
            networks.pop(GATEWAY_NETWORK, None)
        if not (networks or state.config.network_disabled or host.network_mode.startswith("container:")):
            host = replace(host, network_mode="none")  # It was disconnected from all.
        config = requested_config(store, recipe) if recipe else self._merged_config(state)
        present = state.config.labels or {}
        labels = {name: present[name] for name in (DEPENDS_ON_LABEL, IMAGE_LABEL) if name in (config.labels or {})}
        blueprint = Blueprint(
            name=state.name,
            image_id=state.image_id,
            config=replace(config, labels=config.labels and {**config.labels, **labels}),
            host_config=host,
            networks=dict(networks),
            volumes={point.destination: point.name for point in state.mounts if point.type == "volume"},
        )
        if recipe is None:
            return blueprint
        files = [file for file in copied_files(store, recipe) if await self._is_wanted(state, file)]
        terms = {
            name: getattr(recipe, name) for name in ("uid", "platform", "writable_submounts", "gap", "has_consent")
        }
        return replace(blueprint, has_recipe=True, files=tuple(files), **terms)

    def _merged_config(self, state: ContainerState) -> ContainerConfig:
        """Return settings that give the same container with the same image."""
        config = self.store.unsealed(state).config
        config = replace(config, env=self.store.env(state), entrypoint=config.entrypoint or ("",))
        if state.host.network_mode.startswith("container:"):
            return replace(config, hostname="", domainname="", exposed_ports=None)
        return replace(config, hostname="") if config.hostname == short(state.container_id) else config

    async def _is_wanted(self, state: ContainerState, file: CopiedFile) -> bool:
        """Return False for a file such as a dump, which was copied in later, and was deleted after its use."""
        try:
            return not file.is_late or bool(await self.files.stat(state.container_id, file.path))
        except DriverError as error:
            if error.kind is not ErrorKind.NOT_FOUND:
                raise
            return False

    async def create(self, blueprint: Blueprint, cause: Cause, earlier: EarlierRuns | None = None) -> CreatedContainer:
        request = Request(
            config=blueprint.config,
            host=blueprint.host_config,
            networking=NetworkingConfig(endpoints_config=blueprint.networks),
            inherited_volumes=blueprint.volumes,
        )
        terms = {name: getattr(blueprint, name) for name in ("has_recipe", "uid", "gap", "has_consent")}
        options = CreateOptions(
            platform=blueprint.platform,
            writable_submounts=blueprint.writable_submounts,
            heritage=Heritage(earlier=earlier, **terms),
            image_id=blueprint.image_id,
        )
        created = await self.creation.create(blueprint.name, request, options, cause)
        now_s = self.store.clock.now_ns() // SECOND_NS
        for is_of_user, is_late in sorted({(file.is_of_user, file.is_late) for file in blueprint.files}):
            chosen = [file for file in blueprint.files if (file.is_of_user, file.is_late) == (is_of_user, is_late)]
            flags = {"no_overwrite_dir_non_dir": True, "copy_uid_gid": is_of_user, "is_late": is_late}
            await self.files.extract(created.id, "/", _archive(chosen, now_s), cause, **flags)
        return created


def _with_owners(host: HostConfig, renamed: Mapping[str, str]) -> HostConfig:
    def renewed(reference: str) -> str:
        return ":".join(renamed.get(part, part) for part in reference.split(":"))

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
