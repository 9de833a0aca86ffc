"""The container labels with which a service asks for an egress allow-list, or for its own range of user ids.

The docker CLI drops `security_opt` from a stack file, and a service's spec has no field for these options.
"""

from engine.aggregates.container.egress_rules import check_egress, check_egress_network
from engine.aggregates.values.container.config import HostConfig
from engine.aggregates.values.labels import PREFIX
from engine.aggregates.values.swarm.service import ContainerSpec, ServiceSpec
from engine.planning.swarm.specs import require
from engine.projections.swarm.views import SwarmViews

EGRESS_LABEL = "ishmael.egress"
USERNS_LABEL = "ishmael.userns"
LABELS = (EGRESS_LABEL, USERNS_LABEL)
_OTHERS_MAY_READ = 0o004


def confinement_options(container: ContainerSpec) -> tuple[str, ...]:
    """Return the security options that a service's container labels stand for."""
    return tuple(f"{name.removeprefix(PREFIX)}={container.labels[name]}" for name in LABELS if name in container.labels)


def check_confinement(views: SwarmViews, spec: ServiceSpec) -> None:
    """Refuse a service whose tasks could not get the protection that it asks for. Its networks are named by id.

    A node that cannot provide it, such as one with `--iptables=false`, rejects the task.

    Raises:
        Rejected: With the reason.
    """
    container = spec.container
    for name in LABELS:
        require(name not in spec.labels, f"{name} must be a label of the containers, not of the service")
    if USERNS_LABEL in container.labels:
        require(container.labels[USERNS_LABEL] == "auto", f"the label {USERNS_LABEL} can only be auto")
        for reference in container.references:
            require(
                reference.file is None or reference.file.mode & _OTHERS_MAY_READ,
                f"with {USERNS_LABEL}, {reference.KIND} {reference.name} needs a mode that lets others read it",
            )
    if EGRESS_LABEL in container.labels:
        host = HostConfig(
            security_opt=confinement_options(container),
            cap_add=container.capability_add,
            network_mode="host" if "host" in spec.network_ids else "",
        )
        check_egress(host, lambda _: HostConfig(), obstacle="", remapped=False)
        for network in filter(None, map(views.networks.get, spec.network_ids)):
            check_egress_network(host, network.name, network.settings.driver)
        require(not spec.needs_ingress, f"with {EGRESS_LABEL}, ports can be published only in host mode")
