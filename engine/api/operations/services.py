"""What the routes of services and tasks do. Source: moby daemon/cluster/services.go, tasks.go, filters.go."""

from __future__ import annotations

import contextlib
import itertools
from collections.abc import Iterable

import msgspec
import trio
from msgspec.structs import replace

from engine.aggregates.container.log_options import split_secrets
from engine.aggregates.decider import Cause, Command
from engine.aggregates.swarm.catalog import SERVICE
from engine.aggregates.swarm.service import CreateService, RemoveService, RollBackService, ServiceState, UpdateService
from engine.aggregates.swarm.task import Phase, TaskState
from engine.aggregates.system.names import NameKind, ReleaseName, ReserveName
from engine.aggregates.values.encrypted import EncryptedValue
from engine.aggregates.values.image.reference import parse
from engine.aggregates.values.network import secrets
from engine.aggregates.values.swarm.cluster import ID_BYTES, new_id
from engine.aggregates.values.swarm.service import Revision, ServiceID, ServiceSpec
from engine.aggregates.values.volume.secrets import split_mounts
from engine.api.context import ApiContext, SwarmManager
from engine.api.filters import Filters
from engine.api.http.json_bodies import decode_body
from engine.api.http.request import EngineRequest
from engine.api.params import Query, cause_of, forgiven_credentials
from engine.api.serializers.services import ServiceShapes, Shape, desired_state, node_of
from engine.api.serializers.swarm import matches_labels
from engine.errors import DriverError, Reason, Rejected
from engine.planning.container import random_names
from engine.planning.swarm.networks import NODE_NETWORKS
from engine.planning.swarm.orchestration.draft import Freshness
from engine.planning.swarm.references import resolved_spec
from engine.planning.swarm.specs import checked_spec

DESIRED_STATES = frozenset({"new", "accepted", *(phase.value for phase in Phase)})
PLANNED_S = 1.0
"""A client that inspects its service at once should see ports and tasks, so `create` waits this long for them."""
TASKS_AT_ONCE = 500
CLIENTS_PIN_SINCE = (1, 30)
REGISTRY_S = 20.0


class ServiceOperations:
    """For one request. Methods raise Rejected and DriverError."""

    def __init__(self, context: ApiContext, manager: SwarmManager) -> None:
        self._context = context
        self._manager = manager
        self._views = manager.views
        self.warnings: list[str] = []
        self.shapes = ServiceShapes(manager.views, manager.open)

    def find(self, reference: str) -> ServiceState:
        return self._views.services.find(reference, lambda service: service.is_present)

    def find_task(self, reference: str) -> tuple[TaskState, ServiceState]:
        """reference: an id, its prefix, or the task's name."""
        tasks = self._views.tasks
        task = tasks.get(reference.rpartition(".")[2]) or tasks.by_prefix(reference)
        if task is None:
            raise Rejected(Reason.NOT_FOUND, f"task {reference} not found")
        return task, self._views.services.find(task.service_id)

    def services(self, filters: Filters, *, status: bool) -> list[Shape]:
        filters.validate({"name", "id", "label", "mode", "runtime"})
        return [
            self.shapes.service(service, status=status)
            for service in self._views.services
            if service.is_present
            and filters.prefix("name", service.name)
            and filters.prefix("id", service.id)
            and filters.exact("mode", service.spec.mode.name)
            and _has_runtime(filters, service)
            and matches_labels(filters.get("label"), service.spec.labels)
        ]

    async def tasks(self, filters: Filters) -> list[Shape]:
        filters.validate({"name", "id", "label", "service", "node", "desired-state", "_up-to-date", "runtime"})
        views, desired = self._views, {state.lower() for state in filters.get("desired-state")}
        if unknown := desired - DESIRED_STATES:
            raise Rejected(Reason.INVALID, f"Invalid desired-state filter: '{min(unknown)}'")
        nodes = {views.nodes.find(reference).id for reference in filters.get("node")}
        named = {service.id: service for service in map(self.find, filters.get("service"))}
        found: list[tuple[TaskState, ServiceState]] = []
        for service in named.values() or views.services:
            if not (matches_labels(filters.get("label"), service.spec.labels) and _has_runtime(filters, service)):
                continue
            freshness = Freshness(views, service) if "_up-to-date" in filters else None
            found += (
                (task, service)
                for task in views.tasks.of(service.id)
                if (not nodes or node_of(task, service) in nodes)
                and (not desired or desired_state(task, service) in desired)
                and filters.prefix("id", task.id)
                and filters.prefix("name", task.name_in(service.name))
                and (freshness is None or freshness.is_current(task))
            )
        shapes: list[Shape] = []
        for start in range(0, len(found), TASKS_AT_ONCE):
            shapes += itertools.starmap(self.shapes.task, found[start : start + TASKS_AT_ONCE])
            await trio.lowlevel.checkpoint()
        return shapes

    async def create(self, request: EngineRequest) -> ServiceID:
        entropy, spec = self._context.entropy, await decode_body(request, ServiceSpec)
        spec = self._checked(replace(spec, name=spec.name or random_names.generate(entropy.below)))
        spec = await self._pinned(spec, request)
        service_id = ServiceID(new_id(entropy.token(ID_BYTES)))
        await self._manager.execute(
            ReserveName(kind=NameKind.SERVICE, name=spec.name, owner=service_id),
            CreateService(service_id=service_id, at=self._context.clock.now_ns(), revision=self._sealed(spec, request)),
            cause=cause_of(request),
        )
        if spec.endpoint.ports or spec.mode.slots:
            with trio.move_on_after(PLANNED_S):
                await self._manager.until(SERVICE, service_id, lambda now: now.ports or now.tasks_made)
        return service_id

    async def update(self, reference: str, version: int, request: EngineRequest) -> None:
        spec, query, at = await decode_body(request, ServiceSpec), Query.of(request), self._context.clock.now_ns()
        service, rollback = self.find(reference), query.text("rollback") or "none"
        if rollback not in ("none", "previous"):
            raise Rejected(Reason.INVALID, f"unrecognized rollback option {rollback}")
        source = {"spec": service.version, "previous-spec": service.previous}.get(
            query.text("registryAuthFrom") or "spec"
        )
        if not source:
            raise Rejected(
                Reason.INVALID,
                "unsupported registryAuthFrom value" if source is None else "service does not have a previous spec",
            )
        command: Command = RollBackService(service_id=service.id, at=at, version=version)
        if rollback == "none":
            spec = await self._pinned(self._checked(spec, service.id), request)
            revision = self._sealed(spec, request, service.revisions.values())
            revision = replace(revision, auth=revision.auth or service.revisions[source].auth)
            command = UpdateService(service_id=service.id, at=at, version=version, revision=revision)
        elif service.previous:
            resolved_spec(self._views, service.revisions[service.previous].spec, service.id)
        await self._manager.execute(command, cause=cause_of(request))

    async def remove(self, reference: str, cause: Cause) -> None:
        service = self.find(reference)
        await self._manager.execute(
            RemoveService(service_id=service.id, at=self._context.clock.now_ns()),
            ReleaseName(kind=NameKind.SERVICE, name=service.name, owner=service.id),
            cause=cause,
        )

    def _checked(self, spec: ServiceSpec, service_id: str = "") -> ServiceSpec:
        spec = checked_spec(spec)
        known = {*NODE_NETWORKS, *(network.name for network in self._views.networks)}
        for target in set(spec.network_ids) - known:
            local = self._context.views.networks.get(target) or self._context.views.networks.named(target)
            if local is not None and not local.settings.of_swarm:
                raise Rejected(
                    Reason.FORBIDDEN,
                    f"The network {local.settings.name} cannot be used with services. Only networks scoped to the "
                    "swarm can be used, such as those created with the overlay driver.",
                )
        return resolved_spec(self._views, spec, service_id)

    async def _pinned(self, spec: ServiceSpec, request: EngineRequest) -> ServiceSpec:
        """Add the digest that the image's tag has now, for clients that do not do it themselves (`QueryRegistry`)."""
        image = spec.container.image
        if request.api_version >= CLIENTS_PIN_SINCE or not image or "sha256:" in image:
            return spec
        reference = parse(image).with_default_tag()
        with trio.move_on_after(REGISTRY_S), contextlib.suppress(DriverError, Rejected):
            found = await self._context.drivers.registry.manifest(
                reference, forgiven_credentials(request), to_pull=False
            )
            return spec.with_container(replace(spec.container, image=f"{reference.familiar}@{found.descriptor.digest}"))
        self.warnings.append(
            f"image {image} could not be accessed on a registry to record\nits digest. Each node will access {image} "
            "independently,\npossibly leading to different nodes running different\nversions of the image.\n"
        )
        return spec

    def _sealed(self, spec: ServiceSpec, request: EngineRequest, earlier: Iterable[Revision] = ()) -> Revision:
        manager, credentials = self._manager, forgiven_credentials(request)
        values = (
            value
            for revision in earlier
            for value in (revision.env, revision.log_secrets, revision.mount_secrets, revision.network_secrets)
        )
        known = {manager.open(value): value for value in values if value}

        def sealed(value: object) -> EncryptedValue | None:
            plain = msgspec.json.encode(value, order="sorted")
            return (known.get(plain) or manager.seal(plain)) if value else None

        public, secret = split_secrets(spec.log_options)
        mounts, mount_secrets = split_mounts(spec.container.mounts)
        if mount_secrets:
            spec = spec.with_container(replace(spec.container, mounts=mounts))
        network_options = [network.driver_opts for network in spec.task_template.networks]
        public_options = [secrets.masked(options) for options in network_options]
        spec = spec.with_network_options(public_options)
        return Revision(
            spec=(spec.with_log_options(public) if secret else spec).with_env(()),
            env=sealed(spec.env),
            log_secrets=sealed(secret),
            mount_secrets=sealed({str(index): options for index, options in mount_secrets.items()}),
            network_secrets=sealed(network_options if network_options != public_options else None),
            auth=manager.seal(msgspec.msgpack.encode(credentials)) if credentials and credentials.secret else None,
        )


def _has_runtime(filters: Filters, service: ServiceState) -> bool:
    """Services of plugins are listed only on request: the docker command expects a ContainerSpec."""
    return (service.spec.task_template.runtime or "container") in (filters.get("runtime") or ("container",))
