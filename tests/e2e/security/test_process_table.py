"""The table of processes in docs/internals/design/privileges.md is what /proc shows."""

import contextlib
import os
import shutil
import signal
import socket
from collections.abc import Iterator
from pathlib import Path

import pytest

from engine.drivers.linux.sandbox.cgroups import PREFIX
from engine.drivers.linux.sandbox.policy import Capability
from tests.support.builds.costly import ENDLESS, building, frontend_workers
from tests.support.commands.containers import shippers
from tests.support.engine import ROOT, Engine
from tests.support.images import image_of, layer_of
from tests.support.network.neighbour_host import standing_in
from tests.support.processes import descendants

pytestmark = [pytest.mark.root, pytest.mark.real_processes]


def documented() -> dict[str, list[str]]:
    text = (ROOT / "docs/internals/design/privileges.md").read_text()
    table = text[text.index("| process | user |") :].partition("\n\n")[0].splitlines()[2:]
    rows = [[cell.strip() for cell in row.split("|")[1:-1]] for row in table]
    assert all(foreign_input for *_, foreign_input in rows)
    return {name: privileges for name, *privileges, _ in rows}


def status_of(pid: int) -> dict[str, str]:
    lines = (line.partition(":") for line in Path(f"/proc/{pid}/status").read_text().splitlines())
    return {key: value.strip() for key, _, value in lines}


def has_heap_limit(pid: int) -> bool:
    limit = Path(f"/proc/{pid}/limits").read_text().partition("Max data size")[2].split()[1]
    return limit.isdecimal() and int(limit) < (1 << 30) + os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")


def observed(pid: int, engine: Engine) -> list[str]:
    status, process = status_of(pid), Path(f"/proc/{pid}")
    names = ", ".join(capability.name for capability in Capability if int(status["CapPrm"], 16) & capability)
    facts = (
        status["Seccomp"] == "2" and status["NoNewPrivs"] == "1" and int(status["CapBnd"], 16) == 0,
        (process / f"root{engine.data_root}").exists(),
        (process / "ns/net").samefile(f"/proc/{engine.process.pid}/ns/net"),
    )
    return [
        {"0": "root", "65534": "nobody"}[status["Uid"].split()[0]],
        "all" if status["CapPrm"] == status_of(os.getpid())["CapPrm"] else names or "none",
        *("yes" if fact else "no" for fact in facts),
        "cgroup" if PREFIX in (process / "cgroup").read_text() else "heap" if has_heap_limit(pid) else "none",
    ]


def named(engine: Engine, name: str) -> list[int]:
    """Return the engine's descendants with a name. A worker counts when it is confined."""
    pids = []
    for pid in descendants(engine.process.pid):
        with contextlib.suppress(OSError):
            status = status_of(pid)
            if status["Name"] == name and (name != "ishmael-worker" or status["Seccomp"] == "2"):
                pids.append(pid)
    return pids


@contextlib.contextmanager
def unfinished(engine: Engine, request: str) -> Iterator[None]:
    """Send the head of a request and the start of its body, and read nothing."""
    with socket.socket(socket.AF_UNIX) as client:
        client.connect(str(engine.socket))
        body = "Transfer-Encoding: chunked\r\n\r\n1\r\nx\r\n" if request.startswith(("PUT", "POST /images")) else "\r\n"
        client.sendall(f"{request} HTTP/1.1\r\nHost: localhost\r\n{body}".encode())
        yield
    engine.wait_for(lambda: not named(engine, "ishmael-worker"))


def only_worker(engine: Engine) -> list[str]:
    """Observe the worker of a request, and not the one that empties the trash."""

    def look() -> list[str] | None:
        for pid in named(engine, "ishmael-worker"):
            with contextlib.suppress(OSError):
                if "/trash " not in Path(f"/proc/{pid}/mountinfo").read_text():
                    return observed(pid, engine)
        return None

    return engine.wait_for(look)


def test_the_table_of_processes_is_true(engine: Engine) -> None:
    engine.cli("network", "create", "named")
    script = "head -c 30000000 /dev/zero >/large; echo written; sleep 999"
    engine.cli("run", "-d", "--name=web", "--network=named", "busybox", "sh", "-c", script)
    engine.wait_for(lambda: engine.out("logs", "web"))
    supervisor, copier = engine.supervisor_and_copier()
    actual = {
        "engine": observed(engine.process.pid, engine),
        "supervisor": observed(supervisor, engine),
        "copier": observed(copier, engine),
        "fork server": observed(named(engine, "ishmael-sandbox")[1], engine),
        "resolver": observed(answering_resolver(engine), engine),
        "shipper": connected_shipper(engine),
    }
    for name, request in (
        ("worker that splits an archive", "POST /images/load"),
        ("worker that reads a tree", "GET /containers/web/export"),
        ("worker that writes a tree", "PUT /containers/web/archive?path=/"),
    ):
        with unfinished(engine, request):
            actual[name] = only_worker(engine)
    actual["worker that evaluates a Dockerfile"] = evaluating_worker(engine)
    expected = documented()
    if shutil.which("git"):
        actual["git"] = waiting_git(engine)
    else:
        del expected["git"]
    actual["worker that writes a layer"] = unpacking_worker(engine)
    assert actual == expected


def connected_shipper(engine: Engine) -> list[str]:
    options = ("url=http://127.0.0.1:1", "token=none", "verify-connection=false")
    logging = ("--log-driver=splunk", *(f"--log-opt=splunk-{option}" for option in options))
    container = engine.out("run", "-d", *logging, "busybox", "sleep", "999")
    (pid,) = engine.wait_for(lambda: pids if len(pids := shippers(engine)) == 1 else [])  # It forks at its start.
    privileges = observed(pid, engine)
    engine.cli("rm", "-f", container)
    os.kill(pid, signal.SIGTERM)
    engine.wait_for(lambda: not shippers(engine))
    return privileges


def evaluating_worker(engine: Engine) -> list[str]:
    with building(engine, ENDLESS):
        return observed(engine.wait_for(lambda: frontend_workers(engine))[0], engine)


def waiting_git(engine: Engine) -> list[str]:
    with standing_in(engine.name), socket.create_server(("127.0.0.1", 0)) as silent_server:
        with unfinished(engine, f"POST /build?remote=git://127.0.0.1:{silent_server.getsockname()[1]}/repository"):
            return observed(engine.wait_for(lambda: named(engine, "git"))[0], engine)


def answering_resolver(engine: Engine) -> int:
    """Return the resolver once it has answered a query. A container can start before it has confined itself."""
    engine.cli("exec", "web", "nslookup", "-type=a", "web")
    (pid,) = named(engine, "ishmael-dns")
    return pid


def unpacking_worker(engine: Engine) -> list[str]:
    """Load an archive whose layer is unpacked early, and look while the rest of the archive is still missing."""
    archive = image_of(layer_of({f"{number}": b"" for number in range(20_000)})).docker_archive("many:1")
    with socket.socket(socket.AF_UNIX) as client:
        client.connect(str(engine.socket))
        client.sendall(b"POST /images/load HTTP/1.1\r\nHost: localhost\r\nContent-Length: 99999999\r\n\r\n" + archive)

        def look() -> list[str] | None:
            for pid in named(engine, "ishmael-worker"):
                with contextlib.suppress(OSError):
                    if os.path.isfile(f"/proc/{pid}/fd/0"):
                        return observed(pid, engine)
            return None

        return engine.wait_for(look)
