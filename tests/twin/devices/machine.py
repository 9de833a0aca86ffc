"""A state machine that combines binds, devices, privileges, GPUs and ulimits, and also compares the hosts."""

from collections.abc import Mapping
from typing import Any

from hypothesis import strategies as st

from tests.support.engine import Daemon
from tests.support.servers.device_host import DeviceHost
from tests.twin.machine import TwinMachine, step
from tests.twin.requests import one_of
from tests.twin.twins import Twins

DEVICES = ("/dev/ttyUSB0", "/dev/serial/by-id/stick", "/dev/dri/card0", "/dev/dri", "/dev/net/tun", "/dev/urandom")
PATHS = (*DEVICES, "/dev/random", "/dev/nvidia0", "/dev/apex_0", "/srv/data/f", "/srv/data/new")
"""Nodes, a link, a folder and a file of the host, and two paths that it lacks."""


@st.composite
def _path_options(draw: st.DrawFn) -> list[str]:
    """Draw binds and devices. As in real files, most keep their path, and many meet at one path or at its folder."""
    path = draw(one_of(*PATHS))
    folder = path.rpartition("/")[0]
    target = draw(one_of(path, folder, draw(one_of(*PATHS))))
    source = draw(one_of(target, target, target, draw(one_of(*PATHS))))
    bind = f"--volume={source}:{target}{draw(one_of('', '', ':ro'))}"
    sources = [draw(one_of(path, draw(one_of(*DEVICES)))) for _ in range(draw(one_of(1, 1, 0, 2)))]
    devices = [f"--device={source}:{path}{draw(one_of('', '', ':r'))}" for source in sources]
    return [*draw(one_of([bind], [bind], [bind], [])), *devices]


OTHER_OPTIONS = st.tuples(
    one_of("", "", "--privileged"),
    one_of("", "", "", "--gpus=1", "--gpus=all"),  # The first GPU has a CDI specification, and `all` needs the hook.
    one_of("", "", "--ulimit=core=-1", "--ulimit=nofile=100:200"),
    one_of("", "", "", "--user=1000"),
).map(lambda options: list(filter(None, options)))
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
            host.reset_devices()
            before = host.files()
            options = ["--rm", "--network=none", f"--runtime={runtime}", *paths, *others]
            done = daemon.cli("run", *options, "busybox", "sh", "-c", PROBE, check=False)
            inside = dict(line.split(maxsplit=1) for line in done.stdout.splitlines() if len(line.split()) > 1)
            return {"status": done.returncode, "inside": inside, "host": _changes(before, host.files())}

        self.twins.same("devices", observe)


def _changes(before: Mapping[str, dict[str, object]], after: Mapping[str, dict[str, object]]) -> dict[str, object]:
    """Describe the files that have changed. The numbers of inodes differ between hosts, so only a change counts."""
    changes: dict[str, object] = dict.fromkeys(before.keys() - after.keys(), "removed")
    for path, file in after.items():
        if file != before.get(path):
            changes[path] = {**file, "inode": "same" if file["inode"] == before.get(path, {}).get("inode") else "new"}
    return changes
