"""An image cannot decide by its labels what the engine does with a container."""

from engine.aggregates.container.lifecycle import Status
from engine.aggregates.container.merge import merge
from engine.aggregates.container.state import ContainerState
from engine.aggregates.values.container.compose import COMPOSE, DEPENDS_ON_MAX, depends_on, project_of
from engine.aggregates.values.container.config import ContainerConfig, HostConfig, RestartPolicy
from engine.aggregates.values.container.dependencies import Need
from engine.aggregates.values.container.health import Health, HealthStatus
from engine.aggregates.values.ids import ContainerID
from engine.planning.container.start_order import has_dependencies
from engine.planning.container.unhealthy import needs_restart


def unhealthy(image_labels: dict[str, str], own_labels: dict[str, str], policy: str = "no") -> ContainerState:
    image = ContainerConfig(cmd=("serve",), env=(), labels=image_labels)
    return ContainerState(
        container_id=ContainerID("web"),
        status=Status.RUNNING,
        config=merge(ContainerConfig(env=(), labels=own_labels), image),
        host=HostConfig(restart_policy=RestartPolicy(name=policy)),
        health=Health(status=HealthStatus.UNHEALTHY),
    )


def test_image_labels_can_neither_request_nor_disable_restarts() -> None:
    assert not needs_restart(unhealthy({"ishmael.on-unhealthy": "restart"}, {}), "none")
    for labels in ({"ishmael.on-unhealthy": "none"}, {COMPOSE + "oneoff": "True"}):
        assert needs_restart(unhealthy(labels, {}, "always"), "restart")


def test_an_image_does_not_join_a_compose_project() -> None:
    labels = {"project": "shop", "service": "db", "config-hash": "1", "depends_on": "web"}
    state = unhealthy({COMPOSE + name: value for name, value in labels.items()}, {})
    assert (project_of(state.config.labels), has_dependencies(state)) == ("", False)


def test_an_image_cannot_pose_as_a_swarm_task_to_lose_its_protection() -> None:
    assert unhealthy({"com.docker.swarm.task.id": "1"}, {"ishmael.keep": "true"}).is_protected
    assert not unhealthy({"io.kubernetes.pod.uid": "1", "com.hashicorp.nomad.alloc_id": "1"}, {}).config.labels


def test_only_the_beginning_of_a_huge_list_of_dependencies_is_read() -> None:
    services = depends_on({COMPOSE + "depends_on": ",".join(f"s{n}:service_healthy:false" for n in range(100_000))})
    assert (len(services), set(services.values())) == (DEPENDS_ON_MAX, {Need.HEALTHY})
