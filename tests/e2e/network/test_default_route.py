"""Which of a container's networks has its default route."""

import pytest

from tests.support.engine import Engine

pytestmark = pytest.mark.root


def test_a_dual_stack_network_gets_the_default_route(engine: Engine) -> None:
    engine.cli("network", "create", "--subnet=10.77.0.0/24", "a")
    engine.cli("network", "create", "--subnet=10.77.1.0/24", "--ipv6", "--subnet=fd77::/64", "z")
    engine.cli("run", "-d", "--name=web", "--network=a", "busybox", "sleep", "1000")
    engine.cli("network", "connect", "z", "web")
    assert "default via 10.77.1.1 " in engine.out("exec", "web", "ip", "route")
