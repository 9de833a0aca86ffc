"""Devices beside binds and `--privileged`, as the guides of self-hosted programs combine them."""

from pathlib import Path

import pytest

from tests.support.engine import Engine
from tests.support.guides import Guide
from tests.support.servers.device_host import DeviceHost

pytestmark = pytest.mark.core
STICK = "/dev/serial/by-id/stick"


def stat(engine: Engine, options: str, path: str) -> str:
    """Return the type and the device numbers of a path in a new container."""
    return engine.out("run", "--rm", "--network=none", *options.split(), "busybox", "stat", "-c", "%F %t:%T", path)


@pytest.mark.parametrize(
    ("options", "path", "seen"),
    [
        (f"-v /dev/serial/by-id:/dev/serial/by-id --device {STICK}", STICK, "symbolic link 0:0"),
        ("--privileged -v /dev/dri:/dev/dri", "/dev/dri/card0", "character special file 1:5"),
        ("-v /srv/data:/data --device /dev/ttyUSB0:/data/f", "/data/f", "regular file 0:0"),
    ],
)
def test_a_device_does_not_replace_a_file_of_the_host(
    host: DeviceHost, engine: Engine, options: str, path: str, seen: str
) -> None:
    before = host.files()
    assert stat(engine, options, path) == seen
    assert host.files() == before


@pytest.mark.parametrize(
    ("options", "path", "numbers"),
    [
        ("-v /dev/urandom:/dev/random:ro", "/dev/random", "1:9"),
        (f"-v /dev/serial/by-id:/dev/serial/by-id --device {STICK}", "/dev/ttyUSB0", "1:5"),
        ("--privileged -v /dev/ttyUSB0:/dev/ttyUSB0", "/dev/ttyUSB0", "1:5"),
        ("--device /dev/net/tun -v /dev/net/tun:/dev/net/tun", "/dev/net/tun", "1:5"),
        ("--privileged --device /dev/apex_0:/dev/apex_0", "/dev/ttyUSB0", "1:5"),
        ("--device /dev/urandom:/dev/random", "/dev/random", "1:9"),
        ("--device /dev/full:/dev/mine --device /dev/zero:/dev/mine", "/dev/mine", "1:7"),
    ],
)
def test_a_container_starts_if_a_device_is_given_twice(
    host: DeviceHost, engine: Engine, options: str, path: str, numbers: str
) -> None:
    assert stat(engine, options, path) == f"character special file {numbers}"


def test_a_new_node_has_the_owner_and_mode_of_the_hosts(host: DeviceHost, engine: Engine) -> None:
    seen = engine.out(
        "run", "--rm", f"--device={STICK}:/dev/zigbee", "busybox", "stat", "-c", "%a %u:%g", "/dev/zigbee"
    )
    assert seen == "660 0:44"


@pytest.mark.slow
def test_the_commands_of_the_guide_work(host: DeviceHost, engine: Engine, tmp_path: Path) -> None:
    host.path(STICK).rename(host.path("/dev/serial/by-id/usb-zigbee-stick"))
    with Guide("guides/devices.md", tmp_path) as guide:
        guide.run(engine)
