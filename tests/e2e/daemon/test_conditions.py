"""Things are broken for real, all at once. Each is reported in every place, and cleared when it is fixed."""

import contextlib
import json
import os
import re
import resource
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from engine.drivers.linux import libc
from tests.support.certificates import Authority
from tests.support.commands.volumes import send
from tests.support.engine import ROOT, Engine
from tests.support.plugins.servers import Stub, connected, exchange
from tests.support.processes import resolvers
from tests.support.servers.share import mounted_share

pytestmark = pytest.mark.root
NOTICED_S = 30.0
"""The engine needs at most ten seconds; the rest is for a busy machine."""


@pytest.fixture
def host(tmp_path: Path) -> Iterator[Engine]:
    """Yield an engine with TLS, metrics and a folder for plugins, whose data root is a small file system."""
    certificate, key = Authority(tmp_path).issue("server", "127.0.0.1")
    flags = ("-Htcp://127.0.0.1:2376", "--tls", "--tlsverify=false", f"--tlscert={certificate}", f"--tlskey={key}")
    engine = Engine(*flags, f"--plugin-dir={tmp_path}", "--metrics-addr=127.0.0.1:9323")
    engine.data_root.mkdir()
    libc.mount("tmpfs", str(engine.data_root), "tmpfs", 0, "size=200m")
    try:
        engine.start()
        engine.load_busybox()
        yield engine
        assert "Traceback" not in engine.log.read_text()
    finally:
        engine.close()
        libc.umount(str(engine.data_root), libc.MNT_DETACH)
        subprocess.run(["rm", "-rf", str(engine.root)], check=True)


def conditions(engine: Engine) -> dict[str, dict[str, Any]]:
    return {condition["Kind"]: condition for condition in json.loads(engine.request("GET", "/health")[1])["Conditions"]}


def doctor(engine: Engine) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "engine", "doctor"]
    return subprocess.run(
        command, env={**os.environ, "DOCKER_HOST": engine.host}, capture_output=True, text=True, cwd=ROOT
    )


def metrics(engine: Engine) -> str:
    with connected(engine, 9323) as wire:
        return exchange(wire, b"GET /metrics HTTP/1.0\r\n\r\n").decode()


def install_certificate(engine: Engine, folder: Path, days_left: float) -> None:
    Authority(folder).issue("server", "127.0.0.1", days_left=days_left)
    engine.process.send_signal(signal.SIGHUP)


def recorded(engine: Engine, action: str) -> set[str]:
    since_start = f"/events?since=0&until={engine.json('/info')['SystemTime']}".replace("+", "%2B")
    messages = map(json.loads, engine.request("GET", since_start)[1].splitlines())
    return {message["Actor"]["Attributes"]["kind"] for message in messages if message["Action"] == action}


@pytest.mark.slow
def test_metrics_on_loopback_refuse_a_foreign_host_name(host: Engine) -> None:
    """A web page can point its own name at 127.0.0.1 (DNS rebinding)."""
    for name, status in (("evil.example", 403), ("localhost", 200), ("127.0.0.1", 200)):
        for path in ("/metrics", "/health"):
            with connected(host, 9323) as wire:
                response = exchange(wire, f"GET {path} HTTP/1.0\r\nHost: {name}:9323\r\n\r\n".encode())
            assert int(response.split()[1]) == status, (name, path)


def test_breakages_are_reported_everywhere_and_cleared_when_fixed(host: Engine, tmp_path: Path) -> None:
    plugin = Stub("VolumeDriver", Create=lambda _: {}, Get=lambda _: {"Volume": {}}, Capabilities=lambda _: {})
    kinds = {"certificate", "disk", "forwarding", "output", "plugin", "share", "unkillable"}
    with contextlib.ExitStack() as stack:
        mount = stack.enter_context(contextlib.ExitStack())
        share = mount.enter_context(mounted_share(tmp_path / "nas"))
        mount.enter_context(mounted_share(tmp_path / "unused")).drops_requests = True
        with plugin.serving(tmp_path / "shelf.sock"):
            host.cli("volume", "create", "--driver=shelf", "data")
            host.cli("run", "-d", "--name=stuck", "-v", f"{share.path}:/nas", "busybox", "sleep", "999")
            assert host.json("/health") == {"Healthy": True, "Problems": [], "Conditions": []}

        unreachable = ("mode=non-blocking", "max-buffer-size=1k", "fluentd-async=true", "cache-disabled=true")
        options = ("--log-driver=fluentd", *(f"--log-opt={option}" for option in unreachable))
        host.cli(
            "run",
            "-d",
            "--name=talker",
            "--mount=type=tmpfs,dst=/t",
            *options,
            "busybox",
            "sh",
            "-c",
            "while seq 500; do sleep 1; done",
        )
        share.drops_requests = True
        host.cli("exec", "-d", "stuck", "stat", "/nas")
        host.wait_for(lambda: "stat" in host.out("top", "stuck") and share.dropped)
        stack.enter_context(send(host, "POST /containers/stuck/kill"))
        host.in_namespace("sysctl", "net.ipv4.ip_forward=0")
        install_certificate(host, tmp_path, days_left=0.1)
        with open(ballast := host.data_root / "ballast", "wb") as file:
            usage = os.statvfs(host.data_root)
            os.posix_fallocate(file.fileno(), 0, usage.f_bavail * usage.f_frsize - (3 << 20))

        host.wait_for(lambda: recorded(host, "condition_raised") == kinds, NOTICED_S)
        raised = conditions(host)
        assert set(raised) == kinds
        assert host.request("GET", "/health")[0] == 503
        assert set(re.findall(r'ishmael_condition{kind="(\w+)"', metrics(host))) == kinds
        examined = doctor(host)
        assert examined.returncode == 1
        # The disk's remedy gets another first sentence as soon as the engine has measured what takes the space.
        remedies = {kind: condition["Remedy"].rpartition("`du -x`. ")[2] for kind, condition in raised.items()}
        for text in ("\n".join(host.json("/info")["Warnings"]), examined.stdout, host.replay("why").stdout):
            assert [kind for kind, remedy in remedies.items() if remedy not in text] == []
        assert raised["share"]["Subject"] == str(share.path)
        assert str(tmp_path / "unused") not in examined.stdout
        assert "talker" in raised["output"]["Cause"]

        ballast.unlink()
        mount.close()
        host.cli("kill", "talker")
        host.in_namespace("sysctl", "net.ipv4.ip_forward=1")
        install_certificate(host, tmp_path, days_left=1)
        stack.enter_context(plugin.serving(tmp_path / "shelf.sock"))
        host.wait_for(lambda: recorded(host, "condition_cleared") == kinds, 2 * NOTICED_S)
        assert host.json("/health")["Healthy"]
        assert doctor(host).returncode == 0
        # The talker's log gives up on its server some time after the exit. That is a further loss of output.
        host.wait_for(lambda: "This has not ended" not in host.replay("why").stdout, 2 * NOTICED_S)


@pytest.mark.slow
def test_stalled_helpers_and_exhausted_resources_are_reported() -> None:
    engine = Engine()
    engine.exec_root.mkdir()
    libc.mount("tmpfs", str(engine.exec_root), "tmpfs", 0, "size=8m")
    with contextlib.ExitStack() as stack:
        stack.callback(subprocess.run, ["rm", "-rf", str(engine.root)], check=True)
        stack.callback(libc.umount, str(engine.exec_root), libc.MNT_DETACH)
        stack.callback(engine.close)
        engine.start()
        engine.load_busybox()
        engine.cli("network", "create", "named")
        engine.cli("run", "-d", "--network=named", "busybox", "sleep", "999")
        stalled = (*engine.supervisor_and_copier(), *engine.wait_for(lambda: resolvers(engine.exec_root)))
        pid, kinds = engine.process.pid, {"descriptors", "disk", "resolver", "supervisor"}
        with contextlib.ExitStack() as damage:
            with pytest.raises(OSError, match="No space left"):
                (ballast := engine.exec_root / "ballast").write_bytes(bytes(8 << 20))
            damage.callback(ballast.unlink)
            assert "No space left" in engine.cli("run", "--rm", "busybox", "true", check=False).stderr
            for process in stalled:
                os.kill(process, signal.SIGSTOP)
                damage.callback(os.kill, process, signal.SIGCONT)
            limits = resource.prlimit(pid, resource.RLIMIT_NOFILE)
            resource.prlimit(pid, resource.RLIMIT_NOFILE, (len(os.listdir(f"/proc/{pid}/fd")) + 16, limits[1]))
            damage.callback(resource.prlimit, pid, resource.RLIMIT_NOFILE, limits)
            engine.wait_for(lambda: set(conditions(engine)) == kinds, NOTICED_S)
            examined = doctor(engine)
            assert (examined.returncode, "the supervisor does not answer" in examined.stdout) == (1, True)
        engine.wait_for(lambda: not conditions(engine), NOTICED_S)
        assert doctor(engine).stdout == "the host matches the log\n"
        engine.cli("run", "--rm", "busybox", "true")
