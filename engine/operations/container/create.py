"""Creates a container from a client's request.

It finds the image, plans the container, encrypts its secrets, and records it together with its name in one transaction.
This module owns the order of these steps. planning/container/create.py makes the plan without I/O.
"""

import socket
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from typing import Protocol

import msgspec
from msgspec.structs import replace

from engine.aggregates.container.commands import CreateContainer
from engine.aggregates.container.events import EarlierRuns
from engine.aggregates.container.id_rules import default_range_warnings
from engine.aggregates.container.log_options import LogDriver, split_secrets
from engine.aggregates.container.merge import merge
from engine.aggregates.container.rules import RuleFacts
from engine.aggregates.decider import Cause
from engine.aggregates.image.image import ImageState
from engine.aggregates.system.imports import ObjectRef
from engine.aggregates.values.actor import parse_actor
from engine.aggregates.values.container.config import ContainerConfig, HostConfig
from engine.aggregates.values.container.recipe import Gap, Recipe
from engine.aggregates.values.container.secrets import split_config
from engine.aggregates.values.container.security import security_option
from engine.aggregates.values.encrypted import EncryptedValue
from engine.aggregates.values.ids import ContainerID, short
from engine.aggregates.values.image.platform import fallbacks
from engine.aggregates.values.image.platform import parse as parse_platform
from engine.aggregates.values.volume.secrets import masked, split_mounts
from engine.config.daemon import DaemonConfig
from engine.drivers.interfaces.network import NetworkReader
from engine.drivers.interfaces.plugins import LOG, PluginReader, exists
from engine.eventlog.network_secrets import encrypt_attachment
from engine.eventlog.store import StateStore
from engine.eventlog.vault import Vault
from engine.formats.oci import seccomp
from engine.lib.errors import DriverError, NameInUseError, Rejected
from engine.operations.container.new_mounts import NewMounts
from engine.operations.container.recipes import about_hook
from engine.operations.swarm.access import SwarmAccess
from engine.operations.swarm.attachments import with_swarm_networks
from engine.operations.volume.secrets import with_encrypted_options
from engine.planning import transactions
from engine.planning.container import random_names
from engine.planning.container.create import ContainerPlanner, Request
from engine.planning.transactions import unpublished_port_warnings
from engine.reactors.container import ids
from engine.reactors.container.removal_delay import RemovalDelay
from engine.reactors.image.reactor import ImageReactor
from engine.reactors.network.closed_ports import ClosedPorts
from engine.reactors.network.subnet_conflicts import subnet_warnings
from engine.reactors.settings import LiveSettings


class Heritage(msgspec.Struct, frozen=True, kw_only=True):
    """What the engine knew about a container beyond its settings. `Recipe` describes `uid`, `gap` and `has_consent`.

    Attributes:
        has_recipe: False if the new request has the merged settings, which must not become a recipe.
        earlier: The new container's past, if it comes from a backup.
    """

    has_recipe: bool
    uid: int | None
    gap: Gap | None
    has_consent: bool
    earlier: EarlierRuns | None


class CreateOptions(msgspec.Struct, frozen=True, kw_only=True):
    """What a client chooses besides the container's configuration.

    Attributes:
        platform: The platform that the image must have, as `linux/arm64`; "" for any.
        writable_submounts: Mounts below a read-only bind stay writable, as they did before API 1.44.
        heritage: What it takes over from a container that it replaces.
        image_id: The image to use, whatever the name in the configuration stands for now; or "".
    """

    platform: str = ""
    writable_submounts: bool = False
    heritage: Heritage | None = None
    image_id: str = ""


class CreatedContainer(msgspec.Struct, frozen=True, kw_only=True):
    """A new container's id, and warnings for its client."""

    id: ContainerID
    warnings: tuple[str, ...]


class ContainerAdjuster(Protocol):
    """Changes the configuration of new containers (reactors/plugin/nri.py)."""

    async def adjust(
        self, container_id: str, name: str, config: ContainerConfig, host: HostConfig
    ) -> tuple[ContainerConfig, HostConfig]: ...


class ContainerCreator:
    """Creates containers, both for `docker create` and for the tasks of swarm services."""

    def __init__(
        self,
        store: StateStore,
        settings: LiveSettings,
        images: ImageReactor,
        adjuster: ContainerAdjuster,
        removal_delay: RemovalDelay,
        mounts: NewMounts,
        plugins: PluginReader,
    ) -> None:
        self._store = store
        self._settings = settings
        self._images = images
        self._adjuster = adjuster
        self._removal_delay = removal_delay
        self._mounts = mounts
        self._plugins = plugins

    async def create(
        self, container_id: ContainerID, name: str, request: Request, options: CreateOptions, cause: Cause
    ) -> CreatedContainer:
        """Make all checks, append the events, and wait until the container's volumes are ready.

        Raises:
            Rejected: The request is invalid, the image is missing or forbidden, or the name is taken.
            DriverError: A plugin, the vault or a volume failed.
        """
        mounted_images = (mount.source for mount in request.host.mounts or () if mount.type == "image")
        images = (request.image, *mounted_images)
        async with _key_erased_on_failure(self._store.vault, container_id), self._images.reserved(images):
            return await self._create(container_id, name, request, options, cause)

    async def _create(
        self, container_id: ContainerID, name: str, request: Request, options: CreateOptions, cause: Cause
    ) -> CreatedContainer:
        store = self._store
        facts, volume_warnings = await self._mounts.with_plugins(self._settings.facts, request.host, cause)
        facts = await self._with_log_plugin(facts, request.host)
        planner = ContainerPlanner(
            store.views, self._settings.config, facts, hostname=socket.gethostname(), new_name=store.entropy.hex_id
        )
        try:
            image, warnings = self._find_image(options.image_id or request.image, options.platform)
        except Rejected:
            # Report errors in the request first, so that the client does not pull an image in vain.
            planner.checked(request, request.config)
            raise
        await self._images.enforcer.check_use(request.image, image)
        image_config = await self._images.configs.read(image)
        config = merge(request.config, image_config.config) if request.origin is None else request.config
        config, host = await self._adjuster.adjust(container_id, name, config, request.host)
        request = replace(request, host=host)
        plan = planner.plan(request, image, config, container_id, name=name, at=store.clock.now_ns())
        if options.heritage is not None:
            plan = replace(plan, command=replace(plan.command, earlier=options.heritage.earlier))
        volumes = map(ObjectRef.volume, transactions.volume_names(plan.command.mounts))
        store.docker_import.check_free((ObjectRef.container(name), *volumes))
        await self._check_mounted_images(plan.command)
        command = await self._mounts.checked(plan.command, facts, writable_submounts=options.writable_submounts)
        command = await self._with_encrypted_secrets(command, plan.env)
        command = replace(command, recipe=await self._recipe(container_id, request, options, cause))
        await self._append(command, facts, cause)
        await self._mounts.prepare_volumes(command)
        return CreatedContainer(id=container_id, warnings=(*warnings, *volume_warnings, *plan.warnings))

    async def _recipe(
        self, container_id: ContainerID, request: Request, options: CreateOptions, cause: Cause
    ) -> Recipe | None:
        heritage = options.heritage
        if request.origin is not None or request.host.auto_remove or (heritage and not heritage.has_recipe):
            return None
        return Recipe(
            config=await self._encrypt(container_id, request.config),
            uid=heritage.uid if heritage else parse_actor(cause.actor).host_user,
            platform=options.platform,
            writable_submounts=options.writable_submounts,
            gap=heritage.gap if heritage else None,
            has_consent=bool(heritage and heritage.has_consent),
        )

    async def _with_log_plugin(self, facts: RuleFacts, host: HostConfig) -> RuleFacts:
        """Return the facts with the container's log driver, if that is a plugin."""
        config = self._settings.config
        name = host.log_config.type or config.log_driver
        if name in ("none", *facts.log_drivers) or not await exists(self._plugins, name, LOG):
            return facts
        options = frozenset({*(host.log_config.config or ()), *config.log_opts})  # the plugin checks them
        return replace(facts, log_drivers={**facts.log_drivers, name: LogDriver(name=name, options=options)})

    def _find_image(self, name: str, platform: str) -> tuple[ImageState, tuple[str, ...]]:
        """Return the image and warnings. A requested platform must match; otherwise a foreign one is a warning."""
        images = self._store.views.images
        host_platform = self._images.host_platform
        if platform:
            return images.resolve(name, parse_platform(platform, host_platform)).image, ()
        resolved = images.resolve(name)
        if resolved.platform.normalized in fallbacks(host_platform):
            return resolved.image, ()
        warning = (
            f"The requested image's platform ({resolved.platform}) does not match the detected host platform "
            f"({host_platform}) and no specific platform was requested"
        )
        return resolved.image, (warning,)

    async def _check_mounted_images(self, command: CreateContainer) -> None:
        for point in command.mounts:
            if point.type == "image":
                await self._images.enforcer.check_use(point.source, self._store.views.images.find(point.image_id))

    async def _with_encrypted_secrets(self, command: CreateContainer, env: Sequence[str]) -> CreateContainer:
        """Encrypt the environment, the arguments, and the secret options of networks and of the log driver."""
        vault = self._store.vault
        container_id = command.container_id
        networks = [await encrypt_attachment(vault, container_id, attachment) for attachment in command.networks]
        command = replace(command, networks=tuple(networks))
        image = self._store.views.images.get(command.image_id)
        config, config_secrets = split_config(command.config, image.labels if image else None)
        if config_secrets is not None:
            command = replace(command, config=config, config_secrets=await self._encrypt(container_id, config_secrets))
        log_config = command.host.log_config
        public, secret = split_secrets(log_config.config or {})
        if secret:
            host = replace(command.host, log_config=replace(log_config, config=public))
            command = replace(command, host=host, log_secrets=await self._encrypt(container_id, secret))
        return replace(command, env=await self._encrypt(container_id, env)) if env else command

    async def _with_encrypted_mounts(self, command: CreateContainer) -> CreateContainer:
        mounts, secrets = split_mounts(command.host.mounts or ())
        if not secrets:
            return command
        encrypted = await self._encrypt(command.container_id, secrets)
        points = tuple(
            replace(point, volume_options=point.volume_options and masked(point.volume_options))
            for point in command.mounts
        )
        return replace(command, host=replace(command.host, mounts=mounts), mounts=points, mount_secrets=encrypted)

    async def _encrypt(self, container_id: ContainerID, value: object) -> EncryptedValue:
        return await self._store.vault.encrypt(f"container:{container_id}", msgspec.json.encode(value))

    async def _append(self, command: CreateContainer, facts: RuleFacts, cause: Cause) -> None:
        """Create the new volumes in their plugins, then append the container, its name and its volumes together."""
        volumes = await self._mounts.create_in_plugins(command, facts)
        command = await self._with_encrypted_mounts(command)
        async with with_encrypted_options(self._store, volumes) as encrypted_volumes:

            async def append_as(name: str) -> None:
                commands = (
                    *transactions.create(replace(command, name=name)),
                    *ids.first_lease(self._settings, command),
                    *about_hook(command.config.labels, self._store.views),
                )
                await self._store.log.execute(*encrypted_volumes, *commands, cause=cause)

            if command.name:
                await self._removal_delay.release_name(command.name)
                await append_as(command.name)
                return
            for _ in range(random_names.ATTEMPTS):
                with suppress(NameInUseError):
                    await append_as(random_names.generate(self._store.entropy.below))
                    return
            await append_as(short(command.container_id))


class CreateOperations:
    """Implements `docker create`.

    If the container names a swarm network, this asks the swarm for an address there before it calls `ContainerCreator`.
    The container of a swarm task does not need that step, because its task already has addresses.
    """

    def __init__(
        self,
        store: StateStore,
        creator: ContainerCreator,
        swarm: SwarmAccess,
        networks: NetworkReader,
        config: DaemonConfig,
    ) -> None:
        self._networks = networks
        self.closed_ports = ClosedPorts(store.views, networks, config)
        self._store = store
        self._creator = creator
        self._swarm = swarm

    async def create(self, name: str, request: Request, options: CreateOptions, cause: Cause) -> CreatedContainer:
        """Create a container, and get it addresses on the swarm's networks that it names.

        The name must be valid, or "" for a random one. Raises like `ContainerCreator.create`.
        """
        store = self._store
        container_id = await store.vault.new_container_id()
        async with AsyncExitStack() as stack:
            async with _key_erased_on_failure(store.vault, container_id):
                request = await with_swarm_networks(store.views, self._swarm.attachments, stack, container_id, request)
            created = await self._creator.create(container_id, name, request, options, cause)
        state = store.container(container_id)
        about_ids = default_range_warnings(request.host, state.host, state.mounts)
        about_networks = await self._network_warnings(container_id)
        about_seccomp = seccomp.option_warnings(security_option(state.host, "seccomp"))
        about_ports = unpublished_port_warnings(state, store.views.networks.lookup)
        about_ports += await self.closed_ports.container_warnings(state)
        return replace(created, warnings=(*created.warnings, *about_ids, *about_networks, *about_seccomp, *about_ports))

    async def _network_warnings(self, container_id: ContainerID) -> list[str]:
        """Warn of user-defined networks that are cut off. The API has no warnings in its answer to a start."""
        views = self._store.views
        state = views.containers.get(container_id)
        found = (
            views.networks.lookup(attachment.network_id or attachment.name)
            for attachment in (state.networks if state else ())
        )
        return await subnet_warnings(self._networks, found)


@asynccontextmanager
async def _key_erased_on_failure(vault: Vault, container_id: ContainerID) -> AsyncIterator[None]:
    try:
        yield
    except Rejected, DriverError:
        await vault.erase(f"container:{container_id}")
        raise
