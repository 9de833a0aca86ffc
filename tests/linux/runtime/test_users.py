"""Users are looked up in a running container's own files."""

import os
import tracemalloc
from pathlib import Path

import pytest
import trio
from msgspec.structs import replace

from engine.drivers.interfaces.runtime import Launch, RootFilesystem
from engine.drivers.linux.runtime.users import MIN_FILE_AGE_NS, LinuxIdentities
from engine.drivers.linux.sandbox.launcher import Launcher
from engine.formats.oci.spec import Identity
from engine.lib.errors import DriverError
from tests.support.containers import RuntimeFixture
from tests.support.processes import children

pytestmark = pytest.mark.root


async def look_up(identities: LinuxIdentities, user: str, launch: Launch, pid: int) -> Identity:
    return await identities.resolve_running(user, (), launch.rootfs, launch.container_id, pid)


def write_passwd(pid: int, uid: int) -> None:
    """Write a passwd file with the user ahab to the container."""
    path = Path(f"/proc/{pid}/root/etc/passwd")
    path.write_text(f"ahab:x:{uid}:7:captain:/home/{uid}:/bin/sh\n")


@pytest.mark.slow
async def test_a_user_is_read_again_only_when_the_files_have_changed(port: RuntimeFixture) -> None:
    """A change is noticed immediately."""
    launcher = Launcher()
    identities = LinuxIdentities(launcher, trio.CapacityLimiter(1))
    launch = port.launch("sleep", "60")
    pid = await port.runtime.start(launch)
    write_passwd(pid, 11)
    assert (await look_up(identities, "ahab", launch, pid)).uid == 11
    write_passwd(pid, 22)  # with the same size, and perhaps within the same clock tick
    assert (await look_up(identities, "ahab", launch, pid)).uid == 22
    await trio.sleep(1.1 * MIN_FILE_AGE_NS / 1e9)
    assert (await look_up(identities, "ahab", launch, pid)).uid == 22
    await launcher.retire(idle_s=0)
    before = children()
    assert (await look_up(identities, "ahab", launch, pid)).home == "/home/22"
    assert not children() - before, "no worker was needed"
    write_passwd(pid, 33)
    assert (await look_up(identities, "ahab", launch, pid)).uid == 33


async def test_an_exec_in_a_container_that_has_just_ended_is_refused_as_not_running(port: RuntimeFixture) -> None:
    launch = port.launch("true")
    pid = await port.runtime.start(launch)
    await port.exit_of(launch)
    with pytest.raises(DriverError, match=f"^container {launch.container_id} is not running$"):
        await look_up(LinuxIdentities(Launcher(), trio.CapacityLimiter(1)), "sailor", launch, pid)


async def test_files_that_are_mounted_are_read_each_time(port: RuntimeFixture, tmp_path: Path) -> None:
    """Their file system may be a server that does not respond."""
    identities = LinuxIdentities(Launcher(), trio.CapacityLimiter(1))
    passwd = tmp_path / "passwd"
    passwd.write_text("ahab:x:11:7::/:/bin/sh\n")
    launch = port.launch("sleep", "60")
    mount = {"destination": "/etc/passwd", "type": "bind", "source": str(passwd), "options": ["rbind", "ro"]}
    launch = replace(launch, spec={**launch.spec, "mounts": [*launch.spec["mounts"], mount]})
    pid = await port.runtime.start(launch)
    await trio.sleep(1.1 * MIN_FILE_AGE_NS / 1e9)
    assert (await look_up(identities, "ahab", launch, pid)).uid == 11
    passwd.write_text("ahab:x:12:7::/:/bin/sh\n")
    assert (await look_up(identities, "ahab", launch, pid)).uid == 12


@pytest.mark.parametrize("kind", ["directory", "fifo", "device"])
async def test_a_passwd_that_is_not_a_regular_file_is_not_opened(port: RuntimeFixture, kind: str) -> None:
    """The container can create any kind of file there, and health checks read it repeatedly: no descriptor may leak."""
    identities = LinuxIdentities(Launcher(), trio.CapacityLimiter(1))
    launch = port.launch("sleep", "60")
    pid = await port.runtime.start(launch)
    path = f"/proc/{pid}/root/etc/passwd"
    Path(path).unlink(missing_ok=True)
    if kind == "directory":
        os.mkdir(path)
    else:
        os.mknod(path, 0o010644 if kind == "fifo" else 0o020644, os.makedev(1, 8))
    await look_up(identities, "0", launch, pid)
    before = len(os.listdir("/proc/self/fd"))
    for _ in range(5):
        identity = await look_up(identities, "0", launch, pid)
        assert (identity.uid, identity.gid, identity.home) == (0, 0, "/")
    assert len(os.listdir("/proc/self/fd")) <= before


async def test_an_out_of_range_id_in_passwd_fails_only_lookups_of_that_user(port: RuntimeFixture) -> None:
    identities = LinuxIdentities(Launcher(), trio.CapacityLimiter(1))
    launch = port.launch("sleep", "60")
    pid = await port.runtime.start(launch)
    lines = (f"long:x:{'9' * 23}:7::/:/bin/sh", f"longer:x:{'9' * 5000}:7::/:/bin/sh", "ahab:x:11:7::/:/bin/sh")
    Path(f"/proc/{pid}/root/etc/passwd").write_text("\n".join(lines))
    for name in ("long", "longer"):
        with pytest.raises(DriverError, match="must be in range 0-2147483647"):
            await look_up(identities, name, launch, pid)
    assert (await look_up(identities, "ahab", launch, pid)).uid == 11


async def test_a_container_that_changed_its_passwd_does_not_get_the_cached_users_of_its_image(tmp_path: Path) -> None:
    identities = LinuxIdentities(Launcher(), trio.CapacityLimiter(1))
    rootfs = RootFilesystem(lowers=(str(tmp_path / "lower"),), upper=str(tmp_path / "upper"), work="")
    (tmp_path / "upper").mkdir()
    for uid, layer in enumerate(("lower", "upper"), 7):
        (tmp_path / layer / "etc").mkdir(parents=True)
        (tmp_path / layer / "etc/passwd").write_text(f"ahab:x:{uid}:1::/:\n")
        assert (await identities.resolve("ahab", (), rootfs)).uid == uid


async def test_a_long_passwd_costs_the_engine_no_memory(tmp_path: Path) -> None:
    identities = LinuxIdentities(Launcher(), trio.CapacityLimiter(1))
    (tmp_path / "lower/etc").mkdir(parents=True)
    (tmp_path / "upper").mkdir()
    size = (tmp_path / "lower/etc/passwd").write_text("a:x:1:1\n" * 100_000 + "ahab:x:11:7::/:\n")
    rootfs = RootFilesystem(lowers=(str(tmp_path / "lower"),), upper=str(tmp_path / "upper"), work="")
    tracemalloc.start()
    try:
        assert (await identities.resolve("ahab", (), rootfs)).uid == 11
        assert tracemalloc.get_traced_memory()[1] < size
    finally:
        tracemalloc.stop()


async def test_layers_are_merged_with_whiteouts_and_links_inside_the_root(tmp_path: Path) -> None:
    identities = LinuxIdentities(Launcher(), trio.CapacityLimiter(1))
    upper, middle, lowest = (tmp_path / name for name in ("upper", "middle", "lowest"))
    for layer in (upper, middle, lowest):
        (layer / "etc").mkdir(parents=True)
    (lowest / "etc/passwd").write_text("ahab:x:7:7::/:\n")
    (lowest / "etc/group").write_text("crew:x:9:ahab\n")
    (lowest / "run").mkdir()
    (lowest / "run/users").write_text("ahab:x:8:8::/:\n")
    rootfs = RootFilesystem(lowers=(str(middle), str(lowest)), upper=str(upper), work="")
    assert (await identities.resolve("ahab", (), rootfs)).additional_gids == (7, 9)
    os.mknod(upper / "etc/group", 0o020000, 0)
    assert (await identities.resolve("ahab", (), rootfs)).additional_gids == (7,)
    (upper / "etc/passwd").symlink_to("/../../run/users")
    assert (await identities.resolve("ahab", (), rootfs)).uid == 8
    (upper / "etc/passwd").unlink()
    (upper / "etc/passwd").symlink_to("passwd")
    with pytest.raises(DriverError, match="unable to find user ahab"):
        await identities.resolve("ahab", (), rootfs)


async def test_only_the_first_container_of_an_image_needs_a_worker(tmp_path: Path) -> None:
    launcher = Launcher()
    identities = LinuxIdentities(launcher, trio.CapacityLimiter(1))
    for layer in ("image", "step", "first", "second"):
        (tmp_path / layer).mkdir()
    (tmp_path / "image/etc").mkdir()
    (tmp_path / "image/etc/passwd").write_text("ahab:x:7:7::/:\n")
    (tmp_path / "second/written").touch()
    first = RootFilesystem(lowers=(f"{tmp_path}/image",), upper=f"{tmp_path}/first", work="")
    second = RootFilesystem(lowers=(f"{tmp_path}/step", *first.lowers), upper=f"{tmp_path}/second", work="")
    assert (await identities.resolve("ahab", (), first)).uid == 7
    await launcher.retire(idle_s=0)
    before = children()
    assert (await identities.resolve("ahab", (), second)).uid == 7
    assert not children() - before
