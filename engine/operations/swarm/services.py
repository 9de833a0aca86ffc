"""Creates, lists, updates and removes services, and lists their tasks, on a manager.

Source: moby daemon/cluster/services.go, tasks.go, filters.go.
"""

import contextlib
from collections.abc import Collection

import msgspec
import trio
from msgspec.structs import replace

from engine.aggregates.container.log_options import split_secrets
from engine.aggregates.decider import Cause
from engine.aggregates.swarm.service import CreateService, RemoveService, RollBackService, ServiceState, UpdateService
from engine.aggregates.swarm.task import Phase, TaskState
from engine.aggregates.swarm_catalog import SERVICE
from engine.aggregates.system.names import NameKind, ReleaseName, ReserveName
from engine.aggregates.values.container.secrets import split_config
from engine.aggregates.values.encrypted import EncryptedValue
from engine.aggregates.values.image.reference import parse
from engine.aggregates.values.labels import unknown_label_warnings
from engine.aggregates.values.network import secrets
from engine.aggregates.values.swarm.cluster import ENCRYPTS_ARGUMENTS_SINCE, ID_BYTES, new_id
from engine.aggregates.values.swarm.service import Revision, ServiceID, ServiceSpec
from engine.aggregates.values.volume.secrets import split_mounts
from engine.drivers.interfaces.registry import Credentials
from engine.eventlog.store import StateStore
from engine.lib.errors import DriverError, Reason, Rejected
from engine.operations.filters import Filters
from engine.operations.swarm.interfaces import SwarmManager
from engine.operations.swarm.registry_options import RegistryOptions
from engine.planning.container import random_names
from engine.planning.swarm.confinement import LABELS
from engine.planning.swarm.devices import DEVICES_LABEL
from engine.planning.swarm.networks import NODE_NETWORKS
from engine.planning.swarm.orchestration.draft import Freshness
from engine.planning.swarm.references import resolved_spec, with_editions
from engine.planning.swarm.service_labels import check_labels
from engine.planning.swarm.specs import checked_spec
from engine.planning.swarm.volume_homes import binding_warnings, split_releases
from engine.reactors.image.registry_queries import RegistryQueries

DESIRED_STATES = frozenset({"new", "accepted", *(phase.value for phase in Phase)})
PLANNING_WAIT_S = 1.0
"""A client that inspects its service at once should see ports and tasks, so `create` waits this long for them."""
REGISTRY_TIMEOUT_S = 20.0


class ServiceOperations:
    """The services and tasks, for one request. Methods raise Rejected and DriverError.

    Attributes:
        warnings: Collected for the client by `create` and `update`.
    """

    def __init__(self, store: StateStore, queries: RegistryQueries, manager: SwarmManager) -> None:
        self._store = store
        self._queries = queries
        self._views = manager.views
        self.manager = manager
        self.warnings: list[str] = []

    def find(self, reference: str) -> ServiceState:
        return self._views.services.find(reference, lambda service: service.is_present)

    def find_task(self, reference: str) -> tuple[TaskState, ServiceState]:
        """Find a task by its id, a prefix of that, or its name."""
        tasks = self._views.tasks
        task = tasks.get(reference.rpartition(".")[2]) or tasks.by_prefix(reference)
        if task is None:
            raise Rejected(Reason.NOT_FOUND, f"task {reference} not found")
        return task, self._views.services.find(task.service_id)

    def select(self, filters: Filters) -> list[ServiceState]:
        filters.validate({"name", "id", "label", "mode", "runtime"})
        return [
            service
            for service in self._views.services
            if service.is_present
            and filters.prefix("name", service.name)
            and filters.prefix("id", service.id)
            and filters.exact("mode", service.spec.mode.name)
            and _matches_runtime(filters, service)
            and filters.swarm_labels("label", service.spec.labels)
        ]

    def select_tasks(self, filters: Filters) -> list[tuple[TaskState, ServiceState]]:
        filters.validate({"name", "id", "label", "service", "node", "desired-state", "_up-to-date", "runtime"})
        views = self._views
        desired_states = {state.lower() for state in filters.get("desired-state")}
        if unknown := desired_states - DESIRED_STATES:
            raise Rejected(Reason.INVALID, f"Invalid desired-state filter: '{min(unknown)}'")
        node_ids = {views.nodes.find(reference).id for reference in filters.get("node")}
        named_services = {service.id: service for service in map(self.find, filters.get("service"))}
        tasks: list[tuple[TaskState, ServiceState]] = []
        for service in named_services.values() or views.services:
            if not (filters.swarm_labels("label", service.spec.labels) and _matches_runtime(filters, service)):
                continue
            freshness = Freshness(views, service) if "_up-to-date" in filters else None
            tasks += (
                (task, service)
                for task in views.tasks.of(service.id)
                if (not node_ids or node_of(task, service) in node_ids)
                and (not desired_states or desired_state(task, service) in desired_states)
                and filters.prefix("id", task.id)
                and filters.prefix("name", task.name_in(service.name))
                and (freshness is None or freshness.is_current(task))
            )
        return tasks

    async def create(self, spec: ServiceSpec, registry: RegistryOptions, cause: Cause) -> ServiceID:
        entropy = self._store.entropy
        spec = self._checked(replace(spec, name=spec.name or random_names.generate(entropy.below)))
        spec = await self._with_digest(spec, registry)
        service_id = ServiceID(new_id(entropy.token(ID_BYTES)))
        self.warnings += binding_warnings(self._views, spec, service_id)
        revision = with_editions(self._views, self._encrypted_revision(spec, registry.credentials))
        await self.manager.execute(
            ReserveName(kind=NameKind.SERVICE, name=spec.name, owner=service_id),
            CreateService(service_id=service_id, at=self._store.clock.now_ns(), revision=revision),
            cause=cause,
        )
        if spec.endpoint.ports or spec.mode.slots:
            with trio.move_on_after(PLANNING_WAIT_S):
                await self.manager.until(SERVICE, service_id, lambda now: now.ports or now.tasks_made)
        return service_id

    async def update(
        self,
        service: ServiceState,
        version: int,
        spec: ServiceSpec,
        registry: RegistryOptions,
        fallback_revision: int,
        cause: Cause,
    ) -> None:
        """Replace a service's spec.

        Args:
            service: The service, as `find` returns it.
            version: The version of the service on which the client has based the spec.
            spec: The whole new spec.
            registry: How its image is resolved.
            fallback_revision: The number of an existing version of the service's spec. Its registry credentials are
                reused if the client has sent none.
            cause: Who updates the service.
        """
        now_ns = self._store.clock.now_ns()
        spec, releases = split_releases(self._views, spec, service.id)
        spec = await self._with_digest(self._checked(spec, service.id), registry)
        self.warnings += binding_warnings(self._views, spec, service.id)
        self.warnings += (
            f"The volume {release.volume} no longer keeps {release.service} on its node either."
            for release in releases
            if release.service != service.name
        )
        revision = self._encrypted_revision(spec, registry.credentials, service.revisions.values())
        revision = replace(revision, auth=revision.auth or service.revisions[fallback_revision].auth)
        revision = with_editions(self._views, revision, service)
        command = UpdateService(service_id=service.id, at=now_ns, version=version, revision=revision)
        await self.manager.execute(command, *releases, cause=cause)

    async def roll_back(self, service: ServiceState, version: int, cause: Cause) -> None:
        """Return a service to its previous spec.

        This is refused if that spec names something that is gone, such as a secret.
        """
        if service.previous:
            resolved_spec(self._views, service.revisions[service.previous].spec, service.id)
        command = RollBackService(service_id=service.id, at=self._store.clock.now_ns(), version=version)
        await self.manager.execute(command, cause=cause)

    async def remove(self, reference: str, cause: Cause) -> None:
        service = self.find(reference)
        await self.manager.execute(
            RemoveService(service_id=service.id, at=self._store.clock.now_ns()),
            ReleaseName(kind=NameKind.SERVICE, name=service.name, owner=service.id),
            cause=cause,
        )

    def _checked(self, spec: ServiceSpec, service_id: str = "") -> ServiceSpec:
        spec = checked_spec(spec)
        check_labels(spec)
        self.warnings += unknown_label_warnings(spec.container.labels, also_known=(*LABELS, DEVICES_LABEL))
        swarm_networks = {*NODE_NETWORKS, *(network.name for network in self._views.networks)}
        for target in set(spec.network_ids) - swarm_networks:
            local = self._store.views.networks.get(target) or self._store.views.networks.named(target)
            if local is not None and not local.settings.of_swarm:
                raise Rejected(
                    Reason.FORBIDDEN,
                    f"The network {local.settings.name} cannot be used with services. Only networks scoped to the "
                    "swarm can be used, such as those created with the overlay driver.",
                )
        return resolved_spec(self._views, spec, service_id)

    async def _with_digest(self, spec: ServiceSpec, registry: RegistryOptions) -> ServiceSpec:
        image = spec.container.image
        if not registry.pin_digest or not image or "sha256:" in image:
            return spec
        reference = parse(image).with_default_tag()
        with trio.move_on_after(REGISTRY_TIMEOUT_S), contextlib.suppress(DriverError, Rejected):
            manifest = await self._queries.manifest(reference, registry.credentials)
            pinned = f"{reference.familiar}@{manifest.descriptor.digest}"
            return spec.with_container(replace(spec.container, image=pinned))
        self.warnings.append(
            f"image {image} could not be accessed on a registry to record\nits digest. Each node will access {image} "
            "independently,\npossibly leading to different nodes running different\nversions of the image.\n"
        )
        return spec

    def _encrypted_revision(
        self, spec: ServiceSpec, credentials: Credentials | None, earlier: Collection[Revision] = ()
    ) -> Revision:
        """Move the spec's secrets into encrypted values. Those of earlier revisions are reused, to compare equal."""
        manager = self.manager
        earlier_values = (value for revision in earlier for value in revision.compared_secrets)
        by_plaintext = {manager.open(value): value for value in earlier_values if value}

        def encrypt(value: object) -> EncryptedValue | None:
            plaintext = msgspec.json.encode(value, order="sorted")
            return (by_plaintext.get(plaintext) or manager.seal(plaintext)) if value else None

        public_log_options, log_secrets = split_secrets(spec.log_options)
        mounts, mount_secrets = split_mounts(spec.container.mounts)
        if mount_secrets:
            spec = spec.with_container(replace(spec.container, mounts=mounts))
        network_options = [network.driver_opts for network in spec.task_template.networks]
        public_network_options = [secrets.masked(options) for options in network_options]
        spec = spec.with_network_options(public_network_options)
        public_config, config_secrets = split_config(spec.config)
        # Values that an older version has stored readable stay so, because a difference would replace all tasks.
        is_readable = any(old.config_secrets is None and old.spec.config == spec.config for old in earlier)
        if is_readable or self._views.protocol < ENCRYPTS_ARGUMENTS_SINCE:
            config_secrets = None
        if config_secrets is not None:
            spec = spec.with_config(public_config)
        return Revision(
            spec=(spec.with_log_options(public_log_options) if log_secrets else spec).with_env(()),
            env=encrypt(spec.env),
            log_secrets=encrypt(log_secrets),
            mount_secrets=encrypt({str(index): options for index, options in mount_secrets.items()}),
            network_secrets=encrypt(network_options if network_options != public_network_options else None),
            config_secrets=encrypt(config_secrets),
            auth=manager.seal(msgspec.msgpack.encode(credentials)) if credentials and credentials.secret else None,
        )


def desired_state(task: TaskState, service: ServiceState) -> str:
    """Return a task's desired state as Docker's API names it. For the task of a job, "running" becomes "complete"."""
    return "complete" if task.desired is Phase.RUNNING and service.spec.mode.is_job else task.desired.value


def node_of(task: TaskState, service: ServiceState) -> str:
    """Return the id of a task's node.

    The task of a global service is created for one node, so it has a node even before the scheduler assigns it.
    """
    return task.slot if service.spec.mode.is_global else task.node_id


def _matches_runtime(filters: Filters, service: ServiceState) -> bool:
    """Services of plugins are listed only on request: the docker command expects a ContainerSpec."""
    return (service.spec.task_template.runtime or "container") in (filters.get("runtime") or ("container",))
