"""Who may ask for held ports, and what an engine says that cannot hold them."""

from typing import Any

import pytest

from engine.aggregates.container.merge import merge
from engine.aggregates.values.container.config import ContainerConfig
from engine.config.daemon import ConfigError, DaemonConfig, validate
from engine.planning.container.port_holds import check_hold_label

LABEL = {"ishmael.hold-ports": "2m"}


def test_the_label_of_an_image_is_not_inherited() -> None:
    image = ContainerConfig(cmd=("serve",), env=(), labels={**LABEL, "other": "kept"})
    assert merge(ContainerConfig(env=()), image).labels == {"other": "kept"}


@pytest.mark.parametrize("setting", [{"iptables": False}, {"rootless": True}])
def test_an_engine_without_the_hosts_firewall_says_that_it_cannot_hold_ports(setting: dict[str, Any]) -> None:
    assert check_hold_label(LABEL, DaemonConfig()) == ()
    (warning,) = check_hold_label(LABEL, DaemonConfig(**setting))
    assert "has no effect" in warning
    with pytest.raises(ConfigError, match="hold-ports needs iptables"):
        validate(DaemonConfig(hold_ports=True, **setting))


@pytest.mark.parametrize("timeout_s", [0, 121])
def test_the_time_is_limited(timeout_s: int) -> None:
    with pytest.raises(ConfigError, match="invalid hold-ports-timeout"):
        validate(DaemonConfig(hold_ports_timeout_s=timeout_s))
