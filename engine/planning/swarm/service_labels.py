"""The labels of a service that are instructions to the swarm. Those of its containers are in confinement.py."""

from engine.aggregates.values.swarm.service import ServiceSpec
from engine.planning.swarm.specs import require

VOLUMES_LABEL = "ishmael.volumes"
DISPOSABLE = f"{VOLUMES_LABEL}=disposable"
RELEASE_LABEL = "ishmael.release"
"""An instruction in an update of a service. It is not stored."""
REBALANCE_LABEL = "ishmael.rebalance"


def is_disposable(spec: ServiceSpec) -> bool:
    return spec.labels.get(VOLUMES_LABEL) == "disposable"


def rebalances(spec: ServiceSpec) -> bool:
    return spec.labels.get(REBALANCE_LABEL) == "true"


def check_labels(spec: ServiceSpec) -> None:
    """Raise Rejected if one of these labels would have no effect, or would take a task away from its data."""
    labels = spec.labels
    for name in (VOLUMES_LABEL, RELEASE_LABEL, REBALANCE_LABEL):
        require(name not in spec.container.labels, f"{name} must be a label of the service, not of its containers")
    require(VOLUMES_LABEL not in labels or is_disposable(spec), f"the label {VOLUMES_LABEL} can only be disposable")
    require(RELEASE_LABEL not in labels, f"the label {RELEASE_LABEL} can only be given in an update of a service")
    require(labels.get(REBALANCE_LABEL, "true") in ("true", "false"), f"{REBALANCE_LABEL} must be true or false")
    if not rebalances(spec):
        return
    require(spec.mode.replicated is not None, f"{REBALANCE_LABEL} needs a replicated service")
    for mount in spec.container.mounts:
        require(mount.type != "cluster", f"{REBALANCE_LABEL} cannot move a task with a cluster volume")
        require(
            is_disposable(spec) or not (mount.type == "volume" or (mount.type == "bind" and not mount.read_only)),
            f"{REBALANCE_LABEL} would move tasks away from their data in {mount.target}."
            f" If they do not need it, or all nodes share it, add the label {DISPOSABLE}",
        )
