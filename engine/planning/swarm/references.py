"""The rules between a service and the other objects of its swarm: networks, ports, secrets and configs.

The manager that gets a request checks them, and the leader again in the order of the log (swarm/manager/rules.py).
Messages are those of swarmkit manager/controlapi.
"""

from collections.abc import Iterable

from msgspec.structs import replace

from engine.aggregates.swarm.service import ServiceState
from engine.aggregates.values.swarm.cluster import refused
from engine.aggregates.values.swarm.service import PortConfig, Revision, ServiceSpec
from engine.planning.swarm.confinement import check_confinement
from engine.planning.swarm.devices import check_devices
from engine.planning.swarm.networks import NODE_NETWORKS
from engine.planning.swarm.specs import require
from engine.projections.swarm.views import SwarmViews


def resolved_spec(views: SwarmViews, spec: ServiceSpec, service_id: str = "") -> ServiceSpec:
    """Check a spec against the other objects, and return it with the ids of its networks.

    Args:
        views: The views of the swarm's log.
        spec: The spec, which may name networks.
        service_id: The service that is updated; "" for a new one.

    Raises:
        Rejected: An object is missing, a port is taken, or the tasks could not be confined as the spec asks.
    """
    networks = tuple(
        replace(network, target=_network_id(views, network.target)) for network in spec.task_template.networks
    )
    spec = replace(spec, task_template=replace(spec.task_template, networks=networks))
    require(len(set(spec.network_ids)) == len(networks), "a service can be attached to a network only once")
    require(
        "host" not in spec.network_ids or (len(networks) == 1 and not spec.needs_ingress),
        "a service on the host network can have neither other networks nor ports in ingress mode",
    )
    check_confinement(views, spec)
    check_devices(views, spec)
    others = (other for other in views.services if other.id != service_id and other.is_present)
    check_ports(spec.endpoint.ports, ((other, (*other.ports, *other.spec.endpoint.ports)) for other in others))
    if spec.needs_ingress and not any(network.ingress for network in views.networks):
        raise refused("FailedPrecondition", "service needs ingress network, but no ingress network is present")
    for kind, objects in (("secret", views.secrets), ("config", views.configs)):
        references = (ref for ref in spec.container.references if kind == ref.KIND)
        missing = [ref.name for ref in references if (state := objects.get(ref.id)) is None or state.name != ref.name]
        require(not missing, f"{kind}{'s' if len(missing) > 1 else ''} not found: {', '.join(missing)}")
    return spec


def with_editions(views: SwarmViews, revision: Revision, service: ServiceState | None = None) -> Revision:
    """Return a new revision of a service with the contents of its secrets and configs.

    A service takes a file's content once after each update of that file. Content that was rolled back therefore returns
    with the next `stack deploy`, and not with `service scale`.
    """
    editions = {}
    versions = {}
    present = service.revisions[service.version] if service else None
    for reference in revision.spec.container.references:
        if (file := views.file(reference.id)) is None or not file.former:
            continue
        versions[file.id] = file.version
        edition = file.edition
        is_known = service is not None and service.file_versions.get(file.id) == file.version
        if is_known and present and any(other.id == file.id for other in present.spec.container.references):
            edition = present.editions.get(file.id, 0)
        if edition:
            editions[file.id] = edition
    return replace(revision, editions=editions, file_versions=versions)


def check_ports(requested: Iterable[PortConfig], others: Iterable[tuple[ServiceState, Iterable[PortConfig]]]) -> None:
    """Two services can share a port only if both publish it in host mode. Raises Rejected."""
    by_place = {port.place: port for port in requested if port.published_port}
    for other, ports in others:
        for port in ports:
            if port.place in by_place and (port.is_ingress or by_place[port.place].is_ingress):
                kind = "an ingress" if port.is_ingress else "a host-published"
                message = f"is already in use by service '{other.name}' ({other.id}) as {kind} port"
                raise refused("InvalidArgument", f"port '{port.published_port}' {message}")


def _network_id(views: SwarmViews, reference: str) -> str:
    if reference in NODE_NETWORKS:
        return reference
    network = views.networks.find(reference)
    require(not network.ingress, f'Service cannot be explicitly attached to the ingress network "{network.name}"')
    return network.id
