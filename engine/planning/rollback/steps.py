"""Plans the steps back to an earlier deployment, and checks that they can work. Pure."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence

import msgspec

from engine.aggregates.container.lifecycle import Status
from engine.aggregates.container.shared_namespaces import namespace_owners
from engine.aggregates.deployment import Deployment, HistoryState, Rollback
from engine.aggregates.network.network import NetworkSettings, NetworkState
from engine.aggregates.network.ports import is_free
from engine.aggregates.values.container.compose import CONFIG_HASH_LABEL, PROJECT_LABEL, SERVICE_LABEL, depends_on
from engine.aggregates.values.container.dependencies import Need
from engine.aggregates.values.container.health import HealthStatus
from engine.aggregates.values.ids import short
from engine.aggregates.values.network.bridge_options import host_addresses
from engine.aggregates.values.network.endpoints import PublishedPort
from engine.aggregates.values.network.ports import ANY_ADDRESSES, port_requests
from engine.aggregates.values.network.subnet import overlap
from engine.errors import Reason, Rejected
from engine.gocompat import regexp
from engine.planning.network.create import taken_subnets
from engine.planning.network.ipam import check_endpoint
from engine.planning.network.requests import ConfigReference, CreateNetworkBody, IPAMBody, IPAMConfigBody
from engine.planning.rollback.recipes import Recipe, differences, in_dependency_order, needed_by
from engine.projections.views import Views

_NUMBER = regexp.compile(r"[0-9]{1,8}")
"""Longer numbers are Unix times."""


class Plan(msgspec.Struct, frozen=True, kw_only=True):
    """A rollback with the recipes in the clear. The fields are those of `Rollback`.

    Attributes:
        left_stopped: The names of the new containers that are not started.
        left_down: The names of the containers that stay, and that neither run nor have completed.
        lost_volumes: As (container, path), the anonymous volumes that are gone.
        redeploy_warnings: About the tags and the Compose file, which would deploy the update again.
        actions: For users, as (verb, object).
    """

    stop: list[list[Recipe]]
    remove: list[Recipe]
    restore: Sequence[str]
    remove_networks: list[NetworkState]
    create: list[Recipe]
    start: list[str]
    manually_stopped: list[str]
    left_stopped: list[str]
    left_down: list[str]
    lost_volumes: list[tuple[str, str]]
    redeploy_warnings: list[str]
    actions: list[tuple[str, str]]

    @property
    def warnings(self) -> list[str]:
        return [
            *(
                f"files that were copied into {recipe.name} before its start do not come back: they were too large"
                for recipe in self.create
                if None in recipe.copies
            ),
            *(f"{name} gets a new volume at {path}: its anonymous one was removed" for name, path in self.lost_volumes),
            *(f"{name} is not started, because it or a dependency was stopped" for name in self.left_stopped),
            *(f"{name} is not running, and a rollback does not start it: it is unchanged" for name in self.left_down),
            *self.redeploy_warnings,
        ]

    @property
    def new_and_started(self) -> list[Recipe]:
        return [recipe for recipe in self.create if recipe.name not in self.left_stopped]


def deployment_at(history: HistoryState, moment: str, time_of: Callable[[str], int]) -> Deployment:
    """Return the deployment with a number, or the one that ran at `time_of(moment)`, in ns. Raises Rejected."""
    if _NUMBER.fullmatch(moment):
        found = history.numbered(int(moment))
    else:
        time_ns = time_of(moment)
        found = next((each for each in history.deployments if each.deployed_at <= time_ns < each.replaced_at), None)
    if found is None:
        hint = f"see `docker rollback --list {history.name}`"
        raise Rejected(Reason.NOT_FOUND, f"no earlier deployment of {history.name} matches {moment}; {hint}")
    return found


def plan_rollback(
    present: Sequence[Recipe], wanted: Sequence[Recipe], restore: Sequence[str], views: Views, *, is_whole: bool
) -> Plan:
    """Plan a rollback.

    Args:
        present: The scope's containers.
        wanted: Those that it shall have.
        restore: The snapshots to restore.
        views: The existing objects.
        is_whole: False if only one container of a project goes back. Then networks stay, and a restore stops only the
            containers that use its volumes.

    Raises:
        Rejected: Something that the rollback does not own is in its way, or is missing.
    """
    by_role = {recipe.role: recipe for recipe in present}
    networks = list(_changed_networks(wanted, views)) if is_whole else []
    reasons = _reasons_to_create(by_role, wanted, {network.settings.name for network in networks})
    ordered = [recipe for group in in_dependency_order(wanted) for recipe in group]
    create = [recipe for recipe in ordered if recipe.role in reasons]
    staying = {recipe.role for recipe in wanted} - reasons.keys()
    remove = [recipe for recipe in present if recipe.role not in staying]
    volumes = {reference.partition("@")[0] for reference in restore}
    interrupted = {
        recipe.role
        for recipe in present
        if recipe.role in staying and _is_active(recipe, views)
        if (is_whole and volumes) or volumes.intersection((*recipe.volumes, *recipe.anonymous_volumes.values()))
    }
    stopping = [recipe for recipe in present if recipe.role not in staying or recipe.role in interrupted]
    stopped = _roles_left_stopped(ordered, by_role, views)
    plan = Plan(
        stop=in_dependency_order(stopping)[::-1],
        remove=remove,
        restore=restore,
        remove_networks=networks,
        create=create,
        start=[
            (recipe if recipe.role in reasons else by_role[recipe.role]).name
            for recipe in ordered
            if (recipe.role in reasons or recipe.role in interrupted) and recipe.role not in stopped
        ],
        manually_stopped=[recipe.name for recipe in create if _is_manually_stopped(by_role.get(recipe.role), views)],
        left_stopped=[recipe.name for recipe in create if recipe.role in stopped],
        left_down=[each.name for each in present if is_whole and each.role in staying and _is_down(each, views)],
        lost_volumes=list(_lost_volumes(create, volumes, views)),
        redeploy_warnings=list(dict.fromkeys(_redeploy_warnings(present, wanted, create, views))),
        actions=[
            *(("remove", recipe.name) for recipe in remove if recipe.role not in reasons),
            *(("replace", f"network {network.settings.name}") for network in networks),
            *(("replace", f"{each.name}: {reasons[each.role]}") for each in create if each.role in by_role),
            *(("create", recipe.name) for recipe in create if recipe.role not in by_role),
            *(("restore", reference) for reference in restore),
            *(("restart", by_role[role].name) for role in sorted(interrupted)),
        ],
    )
    refuse_if(_obstacles(plan, present, [by_role[role] for role in sorted(interrupted)], volumes, views))
    return plan


def _obstacles(
    plan: Plan, present: Sequence[Recipe], interrupted: Sequence[Recipe], restored: Collection[str], views: Views
) -> Iterator[str]:
    yield from _missing(plan, restored, views)
    yield from _in_the_way(plan, restored, views)
    yield from _taken(plan, views)
    yield from _lost_subnets(plan, views)
    starting = [*plan.new_and_started, *interrupted]
    yield from _unmet_dependencies(starting, present, [*plan.remove, *interrupted], views)
    yield from _needed_but_stopped(starting, plan)


def _is_active(recipe: Recipe, views: Views) -> bool:
    state = views.containers.get(recipe.container_id)
    return state is not None and (state.alive or state.starting or state.status is Status.RESTARTING)


def _is_down(recipe: Recipe, views: Views) -> bool:
    """Return whether a container was stopped, has failed or has never started."""
    state = views.containers.get(recipe.container_id)
    if state is None or _is_active(recipe, views):
        return False
    return state.manually_stopped or state.exit_code != 0 or not state.has_been_started


def _is_manually_stopped(recipe: Recipe | None, views: Views) -> bool:
    if recipe is None or _is_active(recipe, views):
        return False
    state = views.containers.get(recipe.container_id)
    return state is not None and state.manually_stopped


def _roles_left_stopped(ordered: Sequence[Recipe], present: Mapping[str, Recipe], views: Views) -> set[str]:
    """Return the roles that a user has stopped, and those that do not run and depend on them, such as jobs."""
    stopped: list[Recipe] = []
    for recipe in ordered:
        current = present.get(recipe.role)
        if current is not None and _is_active(current, views):
            continue
        if _is_manually_stopped(current, views) or needed_by(recipe, stopped):
            stopped.append(recipe)
    return {recipe.role for recipe in stopped}


def _lost_volumes(create: Sequence[Recipe], restored: Collection[str], views: Views) -> Iterator[tuple[str, str]]:
    for recipe in create:
        for path, name in recipe.anonymous_volumes.items():
            if name not in restored and views.volumes.get(name) is None:
                yield recipe.name, path


def _redeploy_warnings(
    present: Sequence[Recipe], wanted: Sequence[Recipe], create: Sequence[Recipe], views: Views
) -> Iterator[str]:
    """Yield a sentence for each thing that a rollback leaves as it is, and that would deploy the update again."""
    for recipe in create:
        name = recipe.request.config.image
        try:
            tagged = views.images.lookup(name)
        except Rejected:  # The name was the beginning of an id.
            continue
        if tagged is not None and tagged.image_id != recipe.image_id:
            command = "docker compose up" if CONFIG_HASH_LABEL in recipe.labels else "docker run"
            remedy = f"`docker tag {short(recipe.image_id.removeprefix('sha256:'))} {name}` moves it back"
            yield f"the tag {name} stays on another image, which the next `{command}` would deploy; {remedy}"
    before, after = ({recipe.labels.get(CONFIG_HASH_LABEL) for recipe in each} - {None} for each in (present, wanted))
    if before != after:
        yield "the Compose file is not changed: if it differs from this deployment, `docker compose up` applies it"


def _changed_networks(wanted: Sequence[Recipe], views: Views) -> Iterator[NetworkState]:
    """Yield the project's own networks that have other settings now."""

    def requested(settings: NetworkSettings) -> object:
        labels = {key: value for key, value in settings.labels.items() if key != "com.docker.compose.version"}
        return settings.driver, settings.internal, settings.enable_ipv6, settings.split_secrets()[0].options, labels

    projects = {recipe.labels.get(PROJECT_LABEL) for recipe in wanted} - {None}
    for name, settings in {settings.name: settings for recipe in wanted for settings in recipe.networks}.items():
        network = views.networks.named(name)
        is_own = network is not None and network.settings.labels.get(PROJECT_LABEL) in projects
        if network is not None and is_own and requested(network.settings) != requested(settings):
            yield network


def _reasons_to_create(
    present: Mapping[str, Recipe], wanted: Sequence[Recipe], changed_networks: Collection[str]
) -> dict[str, str]:
    """Return why a container must be created, by its role."""
    reasons = {}
    for recipe in wanted:
        found = differences(present[recipe.role], recipe) if recipe.role in present else ["missing"]
        if found or any(network.name in changed_networks for network in recipe.networks):
            reasons[recipe.role] = ", ".join(found) or "its network"
        elif recipe.copies and recipe.copies != present[recipe.role].copies:  # Compose's hash does not cover them.
            reasons[recipe.role] = "copied files"
    roles = {recipe.role for recipe in wanted}
    for group in in_dependency_order(list(present.values())):
        leaving = {each.container_id for role, each in present.items() if role in reasons or role not in roles}
        for recipe in group:
            if recipe.role in roles and recipe.referenced & leaving:
                reasons.setdefault(recipe.role, "it shares with a replaced container")
    return reasons


def _missing(plan: Plan, restored: Collection[str], views: Views) -> Iterator[str]:
    for reference in plan.restore:
        if views.snapshots.ready(reference) is None:
            yield f"there is no snapshot {reference}"
    yield from _missing_mounts(plan.create, restored, views)


def _missing_mounts(create: Sequence[Recipe], restored: Collection[str], views: Views) -> Iterator[str]:
    for recipe in create:
        for volume in recipe.volumes:
            if volume not in restored and views.volumes.get(volume) is None:
                yield f"volume {volume} was removed"
        for name in recipe.mounted_images:
            if views.images.lookup(name) is None:
                yield f"{recipe.name} mounts the image {name}, which was removed"


def _in_the_way(plan: Plan, restored: Collection[str], views: Views) -> Iterator[str]:
    removed = {recipe.container_id for recipe in plan.remove}
    stopped = {recipe.container_id for group in plan.stop for recipe in group}
    names = {recipe.name for recipe in plan.create}
    networks = {network.settings.name for network in plan.remove_networks}
    for state in views.containers:
        if state.container_id in removed:
            if state.is_protected:
                yield f"container {state.name} is protected against removal"
            continue
        if state.name in names:
            yield f"another container has the name {state.name}"
        if state.alive and state.container_id not in stopped:
            yield from (f"container {state.name} uses volume {m.name}" for m in state.mounts if m.name in restored)
        yield from (f"container {state.name} is on network {a.name}" for a in state.networks if a.name in networks)


def _unmet_dependencies(
    starting: Sequence[Recipe], present: Sequence[Recipe], stopping: Sequence[Recipe], views: Views
) -> Iterator[str]:
    """Yield the conditions of `depends_on` that fail because of a container which the rollback leaves as it is."""
    touched = {recipe.container_id for recipe in stopping}
    conditions = [(recipe.name, depends_on(recipe.labels)) for recipe in starting]
    for other in present:
        if other.container_id in touched or (state := views.containers.get(other.container_id)) is None:
            continue
        runs = state.alive or state.starting
        for name, by_service in conditions:
            match by_service.get(other.labels.get(SERVICE_LABEL, "")):
                case Need.HEALTHY if not runs:
                    yield f"{name} needs {other.name}, which is not running"
                case Need.HEALTHY if state.alive and state.health.status is HealthStatus.UNHEALTHY:
                    yield f"{name} needs {other.name}, which is unhealthy"
                case Need.COMPLETED if not runs and (state.exit_code or not state.has_been_started):
                    yield f"{name} needs {other.name}, which has not completed successfully"


def _needed_but_stopped(starting: Sequence[Recipe], plan: Plan) -> Iterator[str]:
    """Yield a sentence for each start that would fail because it needs a new container which is left stopped."""
    stopped = [recipe for recipe in plan.create if recipe.name in plan.left_stopped]
    for recipe in starting:
        needs, owners = depends_on(recipe.labels), namespace_owners(recipe.request.host).values()
        for other in stopped:
            need = needs.get(other.labels.get(SERVICE_LABEL, ""))
            if need is Need.COMPLETED:
                yield f"{recipe.name} needs {other.name}, which would not run because it or a dependency was stopped"
            elif need is Need.HEALTHY or other.container_id in owners:
                yield f"{recipe.name} needs {other.name}, which is not running"


def _taken(plan: Plan, views: Views) -> Iterator[str]:
    """Yield the ports and static addresses of new containers that containers which stay have now."""
    removed = {recipe.container_id for recipe in plan.remove}
    starting = plan.new_and_started
    for state in views.containers:
        if state.container_id in removed or not state.alive:
            continue
        for recipe in starting:
            for number, protocol in sorted(_shared_ports(recipe, state.ports)):
                yield f"container {state.name} has port {number}/{protocol}"
            for name, endpoint in (recipe.request.networking.endpoints_config or {}).items():
                network, static = views.networks.named(name), endpoint and endpoint.ipam_config
                for address in (static.ipv4_address, static.ipv6_address) if static else ():
                    if network is not None and (network.network_id, address) in state.addresses:
                        yield f"container {state.name} has the address {address}"


def _lost_subnets(plan: Plan, views: Views) -> Iterator[str]:
    """Yield a sentence for each static address of a new container that its network will have no subnet for."""
    replaced = {network.network_id for network in plan.remove_networks}
    staying = {state.settings.name: state for state in views.networks if state.network_id not in replaced}
    for recipe in plan.create:
        for settings in recipe.networks:
            endpoint = (recipe.request.networking.endpoints_config or {}).get(settings.name)
            if not (endpoint and (static := endpoint.ipam_config) and (static.ipv4_address or static.ipv6_address)):
                continue
            if settings.name in staying:
                try:
                    check_endpoint(staying[settings.name], endpoint)
                except Rejected:
                    yield f"network {settings.name} has no subnet for the static address of {recipe.name}"
                continue
            for name, other in staying.items():
                if any(overlap(pool.subnet, subnet) for pool in settings.pools for subnet in taken_subnets([other])):
                    yield f"{recipe.name} has a static address on network {settings.name}, whose subnet {name} has now"


def _shared_ports(recipe: Recipe, published: Sequence[PublishedPort]) -> set[tuple[int, str]]:
    """Return the published ports, as (number, protocol), without which a container cannot start."""
    if not published:
        return set()
    needed: dict[tuple[int, str], set[str]] = {}
    for request in port_requests((), recipe.request.host.port_bindings or {}):
        if request.first_port and request.first_port == request.last_port:
            needed.setdefault((request.first_port, request.protocol), set()).add(request.host_ip)
    return {
        (port.host_port, port.protocol)
        for port in published
        if not is_free(frozenset(needed.get((port.host_port, port.protocol), ())), port.host_ip)
    }


def ports_to_acquire(plan: Plan, views: Views) -> dict[tuple[str, int, str], set[str]]:
    """Return the fixed ports that new containers publish, and that no running container has.

    Returns:
        The host's addresses, by (name of the new container, port, protocol).
    """
    published = {(port.host_port, port.protocol) for state in views.containers if state.alive for port in state.ports}
    needed: dict[tuple[str, int, str], set[str]] = {}
    for recipe in plan.new_and_started:
        existing = filter(None, map(views.networks.named, recipe.request.networking.endpoints_config or ()))
        networks = (*recipe.networks, *(network.settings for network in existing))
        addresses = [host_addresses(each.options) for each in networks if each.driver == "bridge" and not each.internal]
        default = next((each for each in addresses if each != ANY_ADDRESSES), ANY_ADDRESSES)
        bindings = (recipe.request.host.port_bindings or {}) if addresses else {}
        for request in port_requests((), bindings, default_addresses=default):
            if request.first_port and request.first_port == request.last_port:
                needed.setdefault((recipe.name, request.first_port, request.protocol), set()).add(request.host_ip)
    return {key: host_ips for key, host_ips in needed.items() if key[1:] not in published}


def missing_containers(plan: Plan, names: Mapping[str, str], views: Views) -> Iterator[str]:
    """Yield a sentence for each container that a new one refers to, and which will not exist, or not run if it must.

    Args:
        plan: The rollback.
        names: The names of the members of all deployments, by their ids.
        views: The existing objects.
    """
    created = {recipe.name for recipe in plan.create}
    for recipe in plan.create:
        must_run = {*namespace_owners(recipe.request.host).values(), *recipe.linked}
        for reference in sorted(recipe.referenced | recipe.linked):
            if (name := names.get(reference, reference)) in created:
                continue
            try:
                other = views.containers.find(name)
            except Rejected:
                yield f"{recipe.name} needs the container {name}, which was removed"
                continue
            if recipe.name in plan.start and reference in must_run and not (other.alive or other.starting):
                yield f"{recipe.name} needs {other.name}, which is not running"


def late_obstacles(rollback: Rollback, create: Sequence[Recipe], views: Views) -> Iterator[str]:
    """Yield what others have removed or begun to use while a rollback has copied data and stopped containers."""
    restored = {reference.partition("@")[0] for reference in rollback.restore}
    for recipe in create:
        if views.images.get(recipe.image_id) is None:
            yield f"the image {recipe.request.config.image} ({recipe.image_id}) was removed"
    yield from _missing_mounts(create, restored, views)
    for state in views.containers:
        if (state.alive or state.starting) and state.container_id not in rollback.remove:
            yield from (f"container {state.name} uses volume {m.name}" for m in state.mounts if m.name in restored)


def refuse_if(obstacles: Iterable[str]) -> None:
    """Raise Rejected(CONFLICT) with all obstacles to a rollback, if there are any."""
    if sentences := dict.fromkeys(obstacles):
        raise Rejected(Reason.CONFLICT, f"cannot roll back: {'; '.join(sentences)}")


def network_request(settings: NetworkSettings, *, with_subnets: bool) -> CreateNetworkBody:
    """Return the request that creates a network again."""
    if settings.config_from:
        source = ConfigReference(network=settings.config_from)
        return CreateNetworkBody(name=settings.name, driver=settings.driver, config_from=source)
    pools = tuple(
        IPAMConfigBody(subnet=pool.subnet, ip_range=pool.ip_range, gateway=pool.gateway, auxiliary=pool.auxiliary)
        for pool in settings.pools
    )
    return CreateNetworkBody(
        name=settings.name,
        driver=settings.driver,
        internal=settings.internal,
        attachable=settings.attachable,
        ipam=IPAMBody(
            driver=settings.ipam_driver, config=pools if with_subnets else None, options=settings.ipam_options
        ),
        enable_ipv4=settings.enable_ipv4,
        enable_ipv6=settings.enable_ipv6,
        options=settings.options,
        labels=settings.labels,
    )
