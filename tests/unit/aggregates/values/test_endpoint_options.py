"""The sysctls of an endpoint can name only its own interface."""

import pytest

from engine.aggregates.values.network.endpoint_options import SYSCTLS, check
from engine.lib.errors import Rejected


def test_sysctls_of_the_interface_are_accepted() -> None:
    check({SYSCTLS: "net.ipv4.conf.IFNAME.log_martians=1,net.ipv6.conf.ifname.disable_ipv6=0"})


@pytest.mark.parametrize(
    ("setting", "message"),
    [
        ("net.ipv4.conf.eth0.log_martians=1", "unrecognised network interface sysctl"),
        ("net.ipv4.conf.IFNAME.//.//.ip_forward=1", "is not the name of a kernel parameter"),
    ],
)
def test_other_sysctls_are_refused(setting: str, message: str) -> None:
    with pytest.raises(Rejected, match=message):
        check({SYSCTLS: setting})
