"""Creates a container: from the request to one transaction, with image, plan, secrets and name.

Owns the order of these steps. container/create.py makes the plan without I/O, and nothing here uses the kernel.
"""

from __future__ import annotations

import socket
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from functools import partial

import msgspec
from msgspec.structs import replace

from engine.aggregates.catalog import CONTAINER
from engine.aggregates.container.commands import CreateContainer
from engine.aggregates.container.lifecycle import Status
from engine.aggregates.container.log_options import split_secrets
from engine.aggregates.container.merge import merge
from engine.aggregates.decider import Cause
from engine.aggregates.image.image import ImageState
from engine.aggregates.system.refusal import CREATE_CONTAINER, Refusal
from engine.aggregates.values.container.config import ContainerConfig, HostConfig, NetworkingConfig
from engine.aggregates.values.container.mounts import MountPoint
from engine.aggregates.values.ids import ContainerID, VolumeName, short
from engine.aggregates.values.image.platform import fallbacks
from engine.aggregates.values.image.platform import parse as parse_platform
from engine.aggregates.values.volume.secrets import masked, split_mounts
from engine.aggregates.volume import CreateVolume
from engine.api.context import ApiContext
from engine.api.creation_networks import networks_as_meant
from engine.api.operations import create_versions, plugin_drivers, volume_secrets
from engine.api.operations.guests import with_swarm_networks
from engine.api.operations.image_platforms import find
from engine.api.operations.refusals import Refusals
from engine.errors import DriverError, NameInUseError, Reason, Rejected
from engine.eventlog.network_secrets import encrypt_attachment
from engine.planning import transactions
from engine.planning.container import random_names
from engine.planning.container.create import ContainerPlanner, Plan, Request, checked_name, volumes_of
from engine.planning.volume import mount_options
from engine.version import API_VERSION_MAX

PLATFORM_SINCE = (1, 41)


class CreateBody(ContainerConfig, frozen=True, kw_only=True):
    """The body of `POST /containers/create`."""

    host_config: HostConfig = HostConfig()
    networking_config: NetworkingConfig = NetworkingConfig()


class Created(msgspec.Struct, frozen=True, kw_only=True, rename="pascal"):
    id: str
    warnings: tuple[str, ...] = ()


class Creation:
    """One create request."""

    def __init__(self, context: ApiContext, body: CreateBody, api_version: tuple[int, int], refusals: Refusals) -> None:
        self._refusals = refusals
        self._context = context
        self._body = body
        self._api_version = api_version
        self._warnings: list[str] = []

    async def run(self, name: str, platform: str, cause: Cause) -> Created:
        """Make all checks, then append the events. Raises Rejected; then only the refusal is recorded."""
        try:
            return await self._create(name, platform, cause)
        except (Rejected, DriverError) as error:
            body, subject = self._body, name.removeprefix("/")
            refusal = Refusal(action=CREATE_CONTAINER, subject=subject, image=body.image, message=error.message)
            secrets = [entry.partition("=")[2] for entry in body.env or ()]
            secrets += split_secrets(body.host_config.log_config.config or {})[1].values()
            mount_options = split_mounts(body.host_config.mounts or ())[1].values()
            secrets += [part for options in mount_options for value in options.values() for part in value.split(",")]
            await self._refusals.record(refusal, cause, secrets)
            raise

    async def _create(self, name: str, platform: str, cause: Cause) -> Created:
        if name:
            name = checked_name(name)
        request, container_id = self._request(), await self._context.vault.new_container_id()
        async with erased_on_failure(self._context, container_id), AsyncExitStack() as stack:
            request = await with_swarm_networks(self._context, stack, container_id, request)
            created = await NewContainer(self._context, self._api_version).create(
                container_id, name, request, cause, platform
            )
        return replace(created, warnings=(*self._warnings, *created.warnings))

    def _request(self) -> Request:
        """Return the request, converted from the client's API version."""
        fields = {name: getattr(self._body, name) for name in ContainerConfig.__struct_fields__}
        if ContainerConfig(**fields) == ContainerConfig():
            raise Rejected(Reason.INVALID, "config cannot be empty in order to create a container")
        host = create_versions.host_of(
            self._body.host_config, self._api_version, cgroup_v2=self._context.facts.cgroup_v2
        )
        networking = create_versions.networking_of(self._body.networking_config, host, self._api_version)
        config = create_versions.config_of(ContainerConfig(**fields), self._api_version)
        meant = networks_as_meant(config, host, networking, self._api_version)
        self._warnings += meant.warnings
        return Request(config=meant.config, host=meant.host, networking=meant.networking)


@asynccontextmanager
async def erased_on_failure(context: ApiContext, container_id: ContainerID) -> AsyncIterator[None]:
    """Erase the key of a container that the block fails to create."""
    try:
        yield
    except (Rejected, DriverError):
        await context.vault.erase(f"container:{container_id}")
        raise


class NewContainer:
    """The steps that the containers of clients and of tasks have in common."""

    def __init__(self, context: ApiContext, api_version: tuple[int, int] = API_VERSION_MAX) -> None:
        self._facts = context.facts
        self._context = context
        self._api_version = api_version
        self._warnings: list[str] = []

    async def create(
        self, container_id: ContainerID, name: str, request: Request, cause: Cause, platform: str = ""
    ) -> Created:
        """Call it inside `erased_on_failure`. Raises Rejected and DriverError."""
        context = self._context
        self._facts = await plugin_drivers.facts_for_container(context, request.host, cause)
        planning = ContainerPlanner(
            context.views,
            context.config,
            self._facts,
            hostname=socket.gethostname(),
            new_name=context.entropy.hex_id,
        )
        try:
            image = self._image(request.config.image, platform if self._api_version >= PLATFORM_SINCE else "")
        except Rejected:
            # Report errors in the request first, so that the client does not pull an image in vain.
            planning.checked(request, request.config)
            raise
        image_config = await context.images.config_of(image)
        config = merge(request.config, image_config.config)
        if context.nri is not None:
            config, host = await context.nri.adjust(container_id, name, config, request.host)
            request = replace(request, host=host)
        plan = planning.plan(request, image, config, container_id, name=name, at=context.clock.now_ns())
        command = await self._command(plan)
        await self._append(command, cause)
        await self._volumes_ready(command)
        return Created(id=container_id, warnings=tuple(self._warnings))

    async def _command(self, plan: Plan) -> CreateContainer:
        """Complete the plan's command with what the machine and the vault have to add."""
        context = self._context
        self._warnings += plan.warnings
        command = replace(plan.command, mounts=create_versions.points_of(plan.command.mounts, self._api_version))
        for point in command.mounts:
            if point.type == "bind" and not point.create_source:
                await context.drivers.host_paths.ensure(point.source, create=False)
        command = replace(command, fills=any(self._may_fill(command, point) for point in command.mounts))
        owner, log = f"container:{command.container_id}", command.host.log_config
        networks = [await encrypt_attachment(context.vault, command.container_id, plain) for plain in command.networks]
        command = replace(command, networks=tuple(networks))
        public, secret = split_secrets(log.config or {})
        if secret:
            host = replace(command.host, log_config=replace(log, config=public))
            sealed = await context.vault.encrypt(owner, msgspec.json.encode(secret))
            command = replace(command, host=host, log_secrets=sealed)
        if not plan.env:
            return command
        env = await context.vault.encrypt(owner, msgspec.json.encode(plan.env))
        return replace(command, env=env)

    def _may_fill(self, command: CreateContainer, point: MountPoint) -> bool:
        """Whether a volume may have to be filled from the image. Most need not, which saves a second commit."""
        if not point.copy_up:
            return False
        ports, name = self._context.drivers, VolumeName(point.name)
        volume = self._context.views.volumes.get(name)
        options = volume.local_options if volume is not None else self._new_options(point)
        lowers = ports.rootfs.lowers(command.layers)
        found: bool = ports.volumes.may_fill(name, options, lowers, point.destination, subpath=point.subpath)
        return found

    def _new_options(self, point: MountPoint) -> Mapping[str, str]:
        given = point.volume_options or {}
        return mount_options(point.driver, given, self._facts.volume_drivers) or given

    async def _volumes_ready(self, command: CreateContainer) -> None:
        """Wait until the volumes exist and are filled from the image, before the client gets its response. Raises
        DriverError if they cannot be filled; the container was removed then."""
        context = self._context
        if command.fills:
            after = await context.pump.until(CONTAINER, command.container_id, lambda now: not now.filling)
            if after.error:
                await context.pump.until(CONTAINER, command.container_id, lambda now: now.status is Status.REMOVED)
                raise DriverError("create", f"failed to populate volume: {after.error}")
            return
        for name in transactions.volume_names(command.mounts):
            volume = context.views.volumes.get(name)
            if volume is not None:
                with suppress(DriverError):  # the start creates it again, and reports an error
                    gone = partial(context.views.volumes.is_gone, name)
                    await context.drivers.volumes.create(name, volume.local_options, unless=gone)

    def _image(self, name: str, wanted: str) -> ImageState:
        """Find the image. A requested platform must match. Without a request, another platform is only a warning
        (CTR-47)."""
        here = self._context.images.host_platform
        if wanted:
            return find(self._context, name, parse_platform(wanted, here))
        image = find(self._context, name)
        if image.platform is not None and image.platform.normalized not in fallbacks(here):
            self._warnings.append(
                f"The requested image's platform ({image.platform}) does not match the detected host platform "
                f"({here}) and no specific platform was requested"
            )
        return image

    async def _append(self, command: CreateContainer, cause: Cause) -> None:
        """Create the container's volumes in their plugins, and append all without the volumes' secrets."""
        volumes = volumes_of(command, self._facts.volume_drivers)
        for volume in volumes:
            await plugin_drivers.create(self._context, volume)
        command = await self._without_mount_secrets(command)
        async with volume_secrets.encrypted(self._context, volumes) as safe_volumes:
            await self._execute(command, safe_volumes, cause)

    async def _without_mount_secrets(self, command: CreateContainer) -> CreateContainer:
        mounts, secrets = split_mounts(command.host.mounts or ())
        if not secrets:
            return command
        sealed = await self._context.vault.encrypt(f"container:{command.container_id}", msgspec.json.encode(secrets))
        points = tuple(
            replace(point, volume_options=point.volume_options and masked(point.volume_options))
            for point in command.mounts
        )
        return replace(command, host=replace(command.host, mounts=mounts), mounts=points, mount_secrets=sealed)

    async def _execute(self, command: CreateContainer, volumes: Sequence[CreateVolume], cause: Cause) -> None:
        """Append the container with its name and volumes as one transaction. If a generated name is taken, try another
        one."""
        if command.name:
            await self._context.removal_delay.release_name(command.name)
        attempts = 1 if command.name else random_names.ATTEMPTS
        for attempt in range(attempts + 1):
            name = command.name
            if not name:
                last = attempt == attempts
                name = short(command.container_id) if last else random_names.generate(self._context.entropy.below)
            try:
                named = replace(command, name=name)
                await self._context.application.execute(*volumes, *transactions.create(named), cause=cause)
            except NameInUseError:
                if command.name or attempt == attempts:
                    raise
            else:
                return
