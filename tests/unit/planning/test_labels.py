"""Labels that instruct the engine, and that would have no effect."""

import pytest

from engine.aggregates.container.merge import merge
from engine.aggregates.values.container.config import ContainerConfig, HealthConfig, HostConfig, PortBinding
from engine.aggregates.values.labels import check_volume_labels
from engine.lib.errors import Rejected
from engine.planning.container.labels import label_warnings

VALID = {"ishmael.on-unhealthy": "restart", "ishmael.hold-ports": "10s", "ishmael.snapshot": "", "ishmael.keep": ""}


@pytest.mark.parametrize(
    ("name", "value", "warning"),
    [
        ("ishmael.on_unhealthy", "restart", "The engine's labels for containers are"),
        ("Ishmael.keep", "true", "The engine's labels for containers are"),
        ("ishmael.snapshot", "on-replace", "It takes the paths at which the container mounts volumes"),
        ("ishmael.snapshot", "/data/, /other", "has no effect for /data, /other."),
        ("ishmael.on-unhealthy", "restart", "has no health check"),
        ("ishmael.hold-ports", "true", "no TCP port is published on a fixed host port"),
    ],
)
def test_a_container_gets_a_warning(name: str, value: str, warning: str) -> None:
    config = ContainerConfig(labels={name: value}, healthcheck=HealthConfig(test=("NONE",)))
    host = HostConfig(port_bindings={"80/tcp": (PortBinding(),), "53/udp": (PortBinding(host_port="53"),)})
    (text,) = label_warnings(config, host)
    assert warning in text


def test_labels_that_work_get_no_warning() -> None:
    config = ContainerConfig(labels=VALID, healthcheck=HealthConfig(test=("CMD", "true")))
    assert not list(label_warnings(config, HostConfig(port_bindings={"80/tcp": (PortBinding(host_port="80"),)})))
    check_volume_labels({"ishmael.keep": "true", "ishmael.snapshot": "on-replace", "org.example": ""})


def test_a_volume_is_refused() -> None:
    with pytest.raises(Rejected, match=r"ishmael\.snapshot"):
        check_volume_labels({"ishmael.snapshots": "on-replace"})


def test_an_image_gives_no_instructions() -> None:
    image = ContainerConfig(env=(), cmd=("true",), labels={**VALID, "org.example": "1"})
    assert merge(ContainerConfig(env=()), image).labels == {"org.example": "1"}
