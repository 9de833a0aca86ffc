"""binfmt_misc in sandboxes. `echo` stands in for an emulator, and files with a random magic for its programs."""

import contextlib
import os
import re
import secrets
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.engine import Engine
from tests.support.security.sandboxes import inside, start

KERNEL = tuple(map(int, re.findall(r"\d+", os.uname().release)[:2]))
pytestmark = [
    pytest.mark.root,
    pytest.mark.skipif(KERNEL < (6, 7), reason="user namespaces have their own binfmt_misc since Linux 6.7"),
]
BINFMT = "/proc/sys/fs/binfmt_misc"
INSTALL = f"""
    unshare -mpf sh -ec 'mount -t proc proc /proc; mount -t binfmt_misc none {BINFMT}
        echo :own:M::OWN::/bin/echo:F > {BINFMT}/register'
    echo OWN > /own; chmod +x /own
"""
"""As a container of docker/setup-qemu-action does: its mount ends with it."""


@contextlib.contextmanager
def emulator_on_the_host(folder: Path) -> Iterator[str]:
    """Register `folder/echo` on this machine, and yield the name, which is also the magic at offset 1."""
    name, mountpoint = f"test-{secrets.token_hex(8)}", folder / "binfmt"
    mountpoint.mkdir()
    shutil.copy(str(shutil.which("busybox")), folder / "echo")
    with contextlib.ExitStack() as stack:
        subprocess.run(["mount", "-t", "binfmt_misc", "none", mountpoint], check=True)
        stack.callback(subprocess.run, ["umount", mountpoint], check=True)
        mask = r"\xff" * len(name)
        (mountpoint / "register").write_text(f":{name}:M:1:{name}:{mask}:{folder}/echo:F")
        stack.callback((mountpoint / name).write_text, "-1")
        yield name


def program_for(name: str) -> str:
    """Return a script that writes /foreign. Without the emulator, the shell takes it for a comment."""
    return f"echo '#{name}' > /foreign; chmod +x /foreign"


def test_a_job_keeps_its_emulators_and_uses_the_hosts_but_cannot_change_them(engine: Engine, tmp_path: Path) -> None:
    with emulator_on_the_host(tmp_path) as name:
        start(engine, "job")
        inside(engine, "job", f"{program_for(name)}; {INSTALL}")
        assert inside(engine, "job", "/own; /foreign") == ["/own", "/foreign"]
        assert not (tmp_path / "binfmt/own").exists()

        assert inside(engine, "job", f"echo -1 > {BINFMT}/status; /foreign") == []
        assert (tmp_path / "binfmt" / name).read_text().startswith("enabled")
        start(engine, "next")
        assert inside(engine, "next", f"{program_for(name)}; /foreign; test ! -e {BINFMT}/own") == ["/foreign"]


@pytest.mark.parametrize("obstacle", ["no file", "a private folder"])
def test_an_emulator_that_cannot_be_copied_still_works_inside(engine: Engine, tmp_path: Path, obstacle: str) -> None:
    """The sandbox then uses the host's handlers. The host has no file of an emulator that a container has installed."""
    with emulator_on_the_host(tmp_path) as name:
        if obstacle == "no file":
            (tmp_path / "echo").unlink()
        else:
            os.chown(tmp_path, 1000, 1000)
            tmp_path.chmod(0o700)
        start(engine, "job")
        assert inside(engine, "job", f"{program_for(name)}; /foreign") == ["/foreign"]
