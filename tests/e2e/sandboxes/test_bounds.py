"""What a sandbox can use up: the kernel's limits for each user, terminals, and time."""

import fcntl
import os
import subprocess
import sys
from pathlib import Path

import pytest

from engine.aggregates.values.container.id_map import IdMap, IdRange, own_range
from engine.drivers.linux.host import user_namespaces
from engine.formats.oci.spec import TERMINALS_MAX
from engine.lib.files import closing_fd
from tests.support.engine import COMMAND_S, ROOT, Engine
from tests.support.servers import low_limits

pytestmark = pytest.mark.root
SANDBOX = ("--privileged", "--security-opt=userns=auto")
NS_GET_OWNER_UID = 0xB704
LIMITED = [kind for kind in low_limits.CREATORS if kind == "signals" or Path(f"/proc/sys/user/max_{kind}").exists()]


@pytest.mark.parametrize("network", ["bridge", "none"])
def test_the_user_namespace_of_a_sandbox_belongs_to_its_own_root(engine: Engine, network: str) -> None:
    engine.cli("run", "-d", "--name=job", f"--network={network}", *SANDBOX, "busybox", "sleep", "1000")
    pid = engine.json("/containers/job/json")["State"]["Pid"]
    with open(f"/proc/{pid}/ns/user") as namespace:
        owner = int.from_bytes(fcntl.ioctl(namespace, NS_GET_OWNER_UID, bytes(4)), sys.byteorder)
    assert owner == int(Path(f"/proc/{pid}/uid_map").read_text().split()[1])


def is_root_untouched(kind: str, ids: str) -> bool:
    host_ids = (IdRange(0, 0, 1), IdRange(1, 1_800_000_000, 2 << 16))
    with closing_fd(user_namespaces.new_user_namespace(IdMap(uids=host_ids, gids=host_ids))) as host:
        command = ["nsenter", f"--user=/proc/{os.getpid()}/fd/{host}", sys.executable, "-m", low_limits.__name__]
        return subprocess.check_output([*command, kind, ids], cwd=ROOT, timeout=COMMAND_S) == b"true\n"


@pytest.mark.parametrize("kind", LIMITED)
def test_a_sandbox_at_its_limit_leaves_that_of_root_untouched(kind: str) -> None:
    """A user namespace that root has created, as for userns-remap, shows that the limit could be used up."""
    assert is_root_untouched(kind, "exclusive")
    assert not is_root_untouched(kind, "shared")


def test_no_account_of_the_host_becomes_the_owner_of_a_sandbox() -> None:
    with pytest.raises(OSError, match="would be the host's user nobody"):
        user_namespaces.new_network_namespace(own_range(65534), is_exclusive=True)


def test_a_sandbox_has_a_limited_number_of_terminals(engine: Engine) -> None:
    script = f'for n in $(seq 20 {TERMINALS_MAX + 30}); do eval "command exec $n<>/dev/ptmx"; done; ls /dev/pts'
    assert len(engine.out("run", "--rm", *SANDBOX, "busybox", "sh", "-c", script).split()) == TERMINALS_MAX + 1


def test_a_job_is_stopped_and_removed_at_its_time_limit(engine: Engine) -> None:
    options = ("--rm", "--name=endless", "--stop-timeout=1", "--security-opt=timeout=1s", *SANDBOX)
    assert engine.cli("run", *options, "busybox", "sleep", "1000", check=False).returncode == 137
    engine.wait_for(lambda: engine.json("/containers/json?all=1") == [])
    assert "because it had reached its time limit of 1" in " ".join(engine.replay("why", "endless").stdout.split())


@pytest.mark.parametrize("value", ["0", "-1h", "60", "soon"])
def test_an_invalid_time_limit_is_refused(engine: Engine, value: str) -> None:
    refused = engine.cli("create", f"--security-opt=timeout={value}", "busybox", check=False)
    assert "is not a positive duration, such as 90s" in refused.stderr
