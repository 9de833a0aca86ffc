"""A state machine that combines binds, devices, privileges, GPUs and ulimits, and also compares the hosts."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from hypothesis import strategies as st

from tests.support.engine import Daemon
from tests.support.servers.device_host import HOOK, DeviceHost
from tests.twin.machine import TwinMachine, step
from tests.twin.requests import one_of
from tests.twin.twins import Twins

PATHS = (
    "/dev/ttyUSB0", "/dev/serial/by-id", "/dev/serial/by-id/stick", "/dev/dri", "/dev/dri/card0", "/dev/net/tun",
    "/dev/random", "/dev/nvidia0", "/dev/apex_0", "/srv/data", "/srv/data/f", "/srv/data/new",
)  # fmt: skip
"""Nodes, a link, folders and a file of the host, and paths that it lacks."""
_SOURCE = one_of(*PATHS, "/dev/urandom")


@st.composite
def _path_options(draw: st.DrawFn) -> list[str]:
    """Draw binds and devices. They often meet at a path or at its folder, as in real files."""
    common = draw(one_of(*PATHS))
    folder = common.rpartition("/")[0]
    target = st.one_of(st.just(common), st.just(folder), one_of(*PATHS))
    options = {}
    for flag in draw(st.lists(one_of("--volume", "--device"), min_size=1, max_size=3)):
        path = draw(target)
        source = draw(st.one_of(st.just(path), _SOURCE))
        mode = draw(one_of("", "", ":ro" if flag == "--volume" else ":r"))
        options[flag, path if flag == "--volume" else (path, source)] = f"{flag}={source}:{path}{mode}"
    return list(options.values())


OTHER_OPTIONS = st.lists(
    one_of("--privileged", "--gpus=all", "--ulimit=core=-1", "--ulimit=nofile=100:200", "--user=1000"), unique=True
)
RUNTIME = one_of("runc", "oci")
"""For the engine, the first is the native runtime. Both are runc for dockerd."""
PROBE = f"""
for path in {" ".join(PATHS)}; do
    [ ! -e $path -a ! -L $path ] || echo $path $(stat -c '%F %a %u:%g %t,%T' $path) $(head -c 1 $path 2>&1 >/dev/null)
done
echo limits $(ulimit -c) $(ulimit -n)
echo gpus $NVIDIA_VISIBLE_DEVICES
grep ^CapEff /proc/self/status
"""


class DevicesMachine(TwinMachine):
    """Its topics are `devices.status`, `devices.inside.<path>` and `devices.host.<path>`."""

    def __init__(self, twins: Twins, hosts: Mapping[Daemon, DeviceHost]) -> None:
        super().__init__(twins)
        self._hosts = hosts

    @step(runtime=RUNTIME, paths=_path_options(), others=OTHER_OPTIONS)
    def run(self, runtime: str, paths: list[str], others: list[str]) -> None:
        def observe(daemon: Daemon) -> dict[str, Any]:
            host = self._hosts[daemon]
            prepare(host)
            before = host.files()
            options = ["--rm", "--network=none", f"--runtime={runtime}", *paths, *others]
            done = daemon.cli("run", *options, "busybox", "sh", "-c", PROBE, check=False)
            inside = dict(line.split(maxsplit=1) for line in done.stdout.splitlines() if len(line.split()) > 1)
            return {"status": done.returncode, "inside": inside, "host": _changes(before, host.files())}

        self.twins.same("devices", observe)


def prepare(host: DeviceHost) -> None:
    """Give a host its first state. It has NVIDIA's hook, which every version of dockerd knows."""
    host.reset()
    host.install("nvidia-container-runtime-hook", HOOK)


def _changes(before: Mapping[str, dict[str, object]], after: Mapping[str, dict[str, object]]) -> dict[str, object]:
    """Describe the files that have changed. The numbers of inodes differ between hosts, so only a change counts."""
    changes: dict[str, object] = dict.fromkeys(before.keys() - after.keys(), "removed")
    for path, file in after.items():
        if file != before.get(path):
            changes[path] = {**file, "inode": "same" if file["inode"] == before.get(path, {}).get("inode") else "new"}
    return changes
