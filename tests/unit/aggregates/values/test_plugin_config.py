"""A plugin's config.json comes from a registry, so it is checked."""

import pytest

from engine.aggregates.values.plugins import CONFIG_BYTES_MAX, parse_config, privileges
from engine.lib.errors import Reason, Rejected


@pytest.mark.parametrize(
    ("body", "problem"),
    [
        (b" " * CONFIG_BYTES_MAX + b"{}", "too long, or with a zero byte"),
        (rb'{"WorkDir": "\u0000"}', "too long, or with a zero byte"),
        (b'{"Interface": {"Socket": "../docker.sock"}}', "the socket must be a plain file name"),
        (b'{"User": {"UID": -1}}', "the user is out of range"),
    ],
    ids=["size", "zero", "socket", "user"],
)
def test_a_dangerous_configuration_is_refused(body: bytes, problem: str) -> None:
    with pytest.raises(Rejected) as refusal:
        parse_config(body)
    assert (refusal.value.reason, refusal.value.message) == (Reason.INVALID, f"invalid config json: {problem}")


def test_the_user_is_asked_for_every_privilege_under_dockers_name() -> None:
    config = parse_config(
        b"""{"Network": {"Type": "host"}, "IpcHost": true, "PidHost": true, "Mounts": [{"Source": "/etc"}],
        "Linux": {"Devices": [{"Path": "/dev/fuse"}], "AllowAllDevices": true, "Capabilities": ["CAP_SYS_ADMIN"]}}"""
    )
    assert {privilege.name: privilege.value for privilege in privileges(config)} == {
        "network": ("host",),
        "host ipc namespace": ("true",),
        "host pid namespace": ("true",),
        "mount": ("/etc",),
        "device": ("/dev/fuse",),
        "allow-all-devices": ("true",),
        "capabilities": ("CAP_SYS_ADMIN",),
    }
