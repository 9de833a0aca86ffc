"""Containers use what others add to an engine: volume and log plugins, a managed plugin, CDI devices."""

import contextlib
import io
import json
import os
import shutil
import subprocess
import tarfile
import tempfile
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from engine.drivers.linux.host.user_paths import mount_points
from tests.e2e.conftest import clear
from tests.support.commands.errors import refusal
from tests.support.commands.registries import registry_beside
from tests.support.engine import Engine, running_engine
from tests.support.images import add, layer_of
from tests.support.plugins import shelf as shelf_plugin
from tests.support.plugins.servers import Stub
from tests.support.servers.registry import tool

pytestmark = pytest.mark.root


@pytest.fixture(scope="module")
def sockets() -> Iterator[Path]:
    with tempfile.TemporaryDirectory() as folder:
        yield Path(folder)


@pytest.fixture(scope="module")
def module_engine(sockets: Path) -> Iterator[Engine]:
    with running_engine(
        f"--plugin-dir={sockets}", f"--cdi-spec-dir={sockets}/cdi", f"--add-runtime=oci={tool('runc')}"
    ) as engine:
        yield engine


@pytest.fixture
def nas(engine: Engine, sockets: Path, tmp_path: Path) -> Iterator[Stub]:
    """Keeps each volume in a folder."""
    stub = Stub(
        "VolumeDriver",
        Create=lambda request: (
            {"Err": "too large"} if request["Opts"].get("size") == "1P" else (tmp_path / request["Name"]).mkdir()
        ),
        Remove=lambda request: shutil.rmtree(tmp_path / request["Name"]),
        Mount=lambda request: {"Mountpoint": str(tmp_path / request["Name"])},
        Unmount=lambda _: {},
        Get=lambda request: (
            {"Volume": {"Status": {"disk": 7}}} if (tmp_path / request["Name"]).exists() else {"Err": "no"}
        ),
        List=lambda _: {"Volumes": [{"Name": name} for name in os.listdir(tmp_path)]},
        Capabilities=lambda _: {"Capabilities": {"Scope": "global"}},
    )
    with stub.serving(sockets / "nas.sock"):
        yield stub
        clear(engine)


def test_a_plugins_volume_is_mounted_from_first_to_last_use(engine: Engine, nas: Stub, tmp_path: Path) -> None:
    """Also across a crash of the engine."""
    assert "create big: VolumeDriver.Create: too large" in refusal(
        engine, "volume", "create", "-dnas", "-osize=1P", "big"
    )
    engine.cli("volume", "create", "-d", "nas", "data")
    assert engine.out("volume", "inspect", "-f", "{{.Driver}} {{.Scope}} {{.Status.disk}}", "data") == "nas global 7"
    engine.cli("run", "-d", "--name", "web", "-v", "data:/data", "busybox", "sleep", "1000")
    engine.kill()
    engine.start()
    engine.cli("run", "--rm", "-v", "data:/data", "busybox", "touch", "/data/kept")
    assert (tmp_path / "data/kept").exists()
    assert (len(nas.asked("Mount")), nas.asked("Unmount")) == (1, [])
    engine.cli("rm", "-f", "web")
    engine.wait_for(lambda: nas.asked("Unmount") == nas.asked("Mount"))
    engine.cli("volume", "rm", "data")
    assert os.listdir(tmp_path) == []


def test_a_command_that_ends_a_container_returns_after_the_unmount(engine: Engine, nas: Stub) -> None:
    """Its user may go on to attach the volume on another host."""
    detached = []

    def detach_slowly(request: object) -> None:
        time.sleep(0.5)
        detached.append(request)

    nas.methods["Unmount"] = detach_slowly
    engine.cli("volume", "create", "-d", "nas", "data")
    engine.cli("run", "--rm", "-v", "data:/data", "busybox", "true")
    assert len(detached) == 1
    engine.cli("run", "-d", "--name", "web", "-v", "data:/data", "busybox", "sleep", "1000")
    engine.cli("stop", "-t", "0", "web")
    assert len(detached) == 2


def test_plugin_volumes_are_filled_discovered_and_removed_by_force(engine: Engine, nas: Stub, tmp_path: Path) -> None:
    engine.cli("run", "--rm", "--mount", "src=new,dst=/etc,volume-driver=nas", "busybox", "true")
    shutil.copytree(tmp_path / "new", tmp_path / "shared")
    assert engine.out("volume", "ls", "-q").split() == ["new", "shared"]
    assert "passwd" in engine.out("run", "--rm", "-v", "shared:/data", "busybox", "ls", "/data")
    nas.methods["Mount"] = nas.methods["Remove"] = lambda _: {"Err": "offline"}
    engine.wait_for(lambda: len(nas.asked("Unmount")) == len(nas.asked("Mount")))
    assert "offline" in refusal(engine, "run", "--rm", "-v", "new:/data", "busybox", "true")
    assert len(nas.asked("Unmount")) < len(nas.asked("Mount")), "a refused mount is not undone"
    engine.wait_for(lambda: "offline" in refusal(engine, "volume", "rm", "shared"))
    engine.cli("volume", "rm", "-f", "shared")
    assert (tmp_path / "shared/passwd").exists()
    assert not (engine.data_root / "volumes/shared").exists()


def test_a_volume_that_its_plugin_has_already_is_not_created_again(engine: Engine, nas: Stub, tmp_path: Path) -> None:
    (tmp_path / "shared/of-another-host").mkdir(parents=True)
    engine.cli("volume", "create", "-d", "nas", "shared")
    assert nas.asked("Create") == []
    assert engine.out("run", "--rm", "-v", "shared:/data", "busybox", "ls", "/data") == "of-another-host"


@pytest.mark.slow
def test_a_dead_volume_plugin_fails_only_its_own_volumes(engine: Engine, sockets: Path) -> None:
    stub = Stub("VolumeDriver", Get=lambda _: {"Err": "no"}, Create=lambda _: {}, Remove=lambda _: {})
    with stub.serving(sockets / "dying.sock"):
        engine.cli("volume", "create", "-d", "dying", "remote")
    (sockets / "dying.sock").touch()  # A killed plugin leaves its socket's file.
    try:
        done = engine.cli("run", "--rm", "-v", "new:/data", "busybox", "true")
        assert "WARNING: the volume plugin dying does not answer" in done.stderr
        assert engine.json("/volumes/new")["Driver"] == "local"
        assert "dying" in refusal(engine, "run", "--rm", "-v", "remote:/data", "busybox", "true")
    finally:
        (sockets / "dying.sock").unlink()
    with stub.serving(sockets / "dying.sock"):
        clear(engine)


def test_concurrent_requests_create_a_plugins_volume_once(engine: Engine, nas: Stub) -> None:
    with ThreadPoolExecutor(8) as pool:
        list(pool.map(lambda _: engine.post("/volumes/create", {"Name": "data", "Driver": "nas"}), range(8)))
    assert len(nas.asked("Create")) == 1


def test_a_log_plugin_gets_every_line_and_cannot_stop_a_container_by_leaving(engine: Engine, sockets: Path) -> None:
    reads = []

    def entries(pipe: io.BufferedReader) -> list[bytes]:
        with pipe:
            return [pipe.read(int.from_bytes(size)) for size in iter(lambda: pipe.read(4), b"")]

    stub = Stub("LogDriver", StopLogging=lambda _: {})
    stub.methods["StartLogging"] = lambda request: reads.append(
        threads.submit(entries, Path(request["File"]).open("rb"))  # noqa: SIM115
    )
    with ThreadPoolExecutor(1) as threads, stub.serving(sockets / "sink.sock"):
        run = ("run", "--log-driver=sink", "--log-opt=level=9", "busybox", "seq", "30000")
        engine.cli(*run)
        got = reads[0].result(60)
        assert len(got) == 30000
        assert got[-1].startswith(b"\x0a\x06stdout")
        assert got[-1].endswith(b"\x1a\x0530000")
        (started,) = stub.asked("StartLogging")
        assert started["Info"]["Config"] == {"level": "9"}
        assert engine.out("logs", "--tail=1", started["Info"]["ContainerID"]) == "30000"
        stub.methods["StartLogging"] = lambda request: open(request["File"]).close()
        assert engine.out(run[0], "--name=bare", "--log-opt=cache-disabled=true", *run[1:]).endswith("30000")
        assert "does not support reading" in refusal(engine, "logs", "bare")
        stub.methods["Capabilities"] = lambda _: {"Cap": {"ReadLogs": True}}
        frames = [len(entry).to_bytes(4) + entry for entry in got]
        stub.methods["ReadLogs"] = lambda request: (
            b"HTTP/1.0 200 OK\r\n\r\n" + b"".join(frames[-request["Config"]["Tail"] :])
        )
        assert engine.out("logs", "--tail=5000", "bare").split("\n") == [str(number) for number in range(25001, 30001)]
        stub.methods["StartLogging"] = lambda _: {"Err": "no such level"}
        assert "failed to initialize logging driver: LogDriver.StartLogging: no such level" in refusal(engine, *run)
        engine.wait_for(lambda: len(stub.asked("StopLogging")) == 3, 60)
    assert os.listdir(engine.exec_root / "plugins/pipes") == []


def shelf(folder: Path, version: str, out: str = "/nowhere") -> str:
    """Write a plugin that runs with the host's Python."""
    rootfs = folder / version / "rootfs"
    (rootfs / "bin").mkdir(parents=True)
    shutil.copy(shutil.which("busybox"), rootfs / "bin")
    for name in ("sh", "cat", "mkdir", "mount", "umount"):
        (rootfs / "bin" / name).symlink_to("busybox")
    for name in ("lib", "lib64"):
        (rootfs / name).symlink_to(f"usr/{name}")
    shutil.copy(shelf_plugin.__file__, rootfs / "shelf.py")
    (rootfs / "version").write_text(version)
    kinds = ("volumedriver", "logdriver", "metricscollector")
    config = {
        "entrypoint": ["/usr/bin/python3", "-S", "/shelf.py"],
        "interface": {"socket": "shelf.sock", "types": [f"docker.{kind}/1.0" for kind in kinds]},
        "linux": {"capabilities": ["CAP_SYS_ADMIN"]},
        "propagatedMount": "/shelf",
        "env": [{"name": "GREETING", "value": "hello", "settable": ["value"]}, {"name": "FIXED", "value": "1"}],
        "mounts": [
            {"source": "/usr", "destination": "/usr", "type": "bind", "options": ["rbind", "ro"]},
            {"name": "out", "source": out, "destination": "/out", "type": "bind", "settable": ["source"]},
        ],
    }
    (folder / version / "config.json").write_text(json.dumps(config))
    return str(folder / version)


def test_the_lifecycle_of_a_managed_plugin(engine: Engine, tmp_path: Path) -> None:
    def hello(volume: str) -> str:
        drivers = ("--log-driver=shelf", "--volume-driver=shelf")
        return engine.out("run", "--rm", *drivers, "-v", f"{volume}:/data", "busybox", "cat", "/data/hello")

    def born() -> str:
        return engine.json("/volumes/one").get("Status", {}).get("born")

    def scrapes() -> int:
        return sum(file.read_text().count("\nengine_daemon_engine_info") for file in tmp_path.glob("metrics"))

    with registry_beside(engine, tmp_path / "registry") as registry:
        remote = f"{registry.address}/shelf"
        for version in ("v1", "v2"):
            engine.cli("plugin", "create", f"{remote}:{version}", shelf(tmp_path, version))
            engine.cli("plugin", "push", f"{remote}:{version}")
            engine.cli("plugin", "rm", f"{remote}:{version}")
        assert b"incorrect privileges" in engine.request("POST", f"/plugins/pull?remote={remote}:v1", [])[1]
        engine.cli("plugin", "install", "--grant-all-permissions", "--disable", "--alias=shelf", f"{remote}:v1")
        try:
            assert "/nowhere" in refusal(engine, "plugin", "enable", "shelf")
            assert '"FIXED" is not settable' in refusal(engine, "plugin", "set", "shelf", "FIXED=2")
            engine.cli("plugin", "set", "shelf", "GREETING=open-sesame", f"out.source={tmp_path}")
            engine.cli("plugin", "enable", "shelf")
            assert hello("one") == "open-sesame v1"
            engine.wait_for(lambda: b"open-sesame v1" in (tmp_path / "log").read_bytes())
            assert "invalid mountpoint" in refusal(
                engine, "run", "--rm", "--volume-driver=shelf", "-vescape:/x", "busybox"
            )
            assert "is in use" in refusal(engine, "plugin", "disable", "shelf")

            first = born()
            engine.wait_for(scrapes)
            engine.kill()
            engine.start()
            assert born() == first
            engine.wait_for(lambda: scrapes() == 2)
            refusal(engine, "volume", "create", "-d", "shelf", "poison")
            engine.wait_for(lambda: born() not in (first, None))
            assert hello("one") == "open-sesame v1"

            clear(engine)
            engine.cli("plugin", "disable", "shelf")
            assert (tmp_path / "collected").exists()
            engine.cli("plugin", "upgrade", "--grant-all-permissions", "--skip-remote-check", "shelf", f"{remote}:v2")
            engine.cli("plugin", "enable", "shelf")
            assert hello("two") == "open-sesame v2"
            assert engine.out("plugin", "ls", "-f", "capability=logdriver", "--format={{.Name}}") == "shelf:latest"
        finally:
            clear(engine)
            engine.cli("plugin", "rm", "-f", "shelf")
    actions = engine.out(
        "events", "--since=1", f"--until={time.time()}", "-f", "plugin=shelf", "--format={{.Action}}"
    ).split()
    assert actions == ["pull", "enable", "disable"] * 2 + ["remove"]
    assert "open-sesame" not in engine.replay("export").stdout
    assert os.listdir(engine.data_root / "plugins") == []
    assert str(engine.root) not in Path("/proc/self/mounts").read_text()


@pytest.mark.slow
def test_the_mounts_of_a_plugin_reach_containers_with_another_default_runtime(tmp_path: Path) -> None:
    with running_engine(f"--add-runtime=oci={tool('runc')}", "--default-runtime=oci") as engine:
        engine.cli("plugin", "create", "shelf", shelf(tmp_path, "v1", str(tmp_path)))
        engine.cli("plugin", "enable", "shelf")
        try:
            mount = ("--volume-driver=shelf", "-v", "one:/data")
            assert engine.out("run", "--rm", *mount, "busybox", "cat", "/data/hello") == "hello v1"
        finally:
            clear(engine)
            engine.cli("plugin", "rm", "-f", "shelf")


def test_a_service_installs_upgrades_and_removes_a_plugin(engine: Engine, tmp_path: Path) -> None:
    def running() -> list[str]:
        tasks = engine.json('/tasks?filters={"runtime":["plugin"]}')
        return [task["Spec"]["PluginSpec"]["remote"][-2:] for task in tasks if task["Status"]["State"] == "running"]

    engine.add_uplink()
    with registry_beside(engine, tmp_path / "registry") as registry, contextlib.ExitStack() as stack:
        remotes = [f"{registry.address}/shelf:{version}" for version in ("v1", "v2")]
        for remote in remotes:
            engine.cli("plugin", "create", remote, shelf(tmp_path, remote[-2:], str(tmp_path)))
            engine.cli("plugin", "push", remote)
            engine.cli("plugin", "rm", remote)
        engine.cli("swarm", "init", "--advertise-addr=192.0.2.2")
        stack.callback(engine.cli, "swarm", "leave", "--force")
        granted = engine.json(f"/plugins/privileges?remote={remotes[0]}")
        plugin = {"Name": "rack", "Remote": remotes[0], "Privileges": granted, "Env": ["KEY=open-sesame"]}
        log = {"Name": "splunk", "Options": {"splunk-token": "open-sesame"}}
        task = {"Runtime": "plugin", "PluginSpec": plugin, "RestartPolicy": {"Delay": 0}, "LogDriver": log}
        engine.post("/services/create", {"Name": "racks", "TaskTemplate": task})
        engine.wait_for(lambda: running() == ["v1"], 60)
        first = engine.json("/plugins/rack/json")
        assert "KEY=open-sesame" in first["Settings"]["Env"]
        assert engine.json("/services") == []

        service = engine.json("/services/racks")
        assert service["Spec"]["TaskTemplate"]["LogDriver"] == log
        service["Spec"]["TaskTemplate"]["PluginSpec"]["remote"] = remotes[1]
        engine.post(f"/services/racks/update?version={service['Version']['Index']}", service["Spec"])
        engine.wait_for(lambda: running() == ["v2"], 60)
        engine.cli("plugin", "disable", "rack")
        engine.wait_for(lambda: engine.json("/plugins/rack/json")["Enabled"], 60)
        assert [(plugin["Id"], plugin["PluginReference"]) for plugin in engine.json("/plugins")] == [
            (first["Id"], remotes[1])
        ]
        assert not any(b"open-sesame" in file.read_bytes() for file in engine.data_root.glob("cluster/events.db*"))
        engine.cli("service", "rm", "racks")
        engine.wait_for(lambda: os.listdir(engine.data_root / "plugins") == [], 60)


def test_invalid_archives_of_plugins_leave_nothing(engine: Engine) -> None:
    linked = io.BytesIO()
    with tarfile.open(fileobj=linked, mode="w") as archive:
        for name, target in (("config.json", "/etc/passwd"), ("rootfs", "/")):
            entry = tarfile.TarInfo(name)
            entry.type, entry.linkname = tarfile.SYMTYPE, target
            archive.addfile(entry)
    configs = (b"[", b'{"env": 1}', b'{"interface": {"socket": "../../x"}}', b"[" * 60_000, b'{"user":{"uid":-1}}')
    for body in (b"noise" * 200, linked.getvalue(), *(layer_of({"config.json": c, "rootfs/a": b""}) for c in configs)):
        assert engine.request("POST", "/plugins/create?name=bad", body)[0] == 400
    assert engine.json("/plugins") == [] == os.listdir(engine.data_root / "plugins")


@pytest.mark.slow
def test_a_plugin_that_nests_directories_deeply_is_removed_without_leftovers(engine: Engine) -> None:
    config = {
        "interface": {"socket": "s.sock", "types": ["docker.volumedriver/1.0"]},
        "entrypoint": ["/busybox", "mkdir", "-p", "/run/docker/plugins" + "/a" * 1500],
    }
    archive = io.BytesIO()
    with tarfile.open(fileobj=archive, mode="w") as files:
        add(files, "config.json", json.dumps(config).encode())
        add(files, "rootfs/busybox", Path("/bin/busybox").read_bytes(), 0o755)
    assert engine.request("POST", "/plugins/create?name=deep", archive.getvalue())[0] == 204
    plugin_id = engine.json("/plugins/deep/json")["Id"]
    engine.request("POST", "/plugins/deep/enable?timeout=3")
    assert engine.request("DELETE", "/plugins/deep?force=1")[0] == 200
    assert not Path(engine.exec_root, "plugins", plugin_id[:12]).exists()


GPUS = """
cdiVersion: 0.7.0
kind: nvidia.com/gpu
containerEdits:
  env: [DRIVER=550]
  additionalGids: [44]
  mounts: [{hostPath: FOLDER/library, containerPath: /lib/libgpu.so, options: [ro, bind]}]
devices:
- {name: "0", containerEdits: {deviceNodes: [{path: /dev/gpu0, hostPath: /dev/zero}]}}
- {name: all, containerEdits: {hooks: [{hookName: createRuntime, path: /bin/touch, args: [touch, FOLDER/hooked]}]}}
"""


@pytest.mark.slow
def test_cdi_specifications_give_devices_by_name_and_as_gpus(
    engine: Engine, sockets: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    folder = sockets / "cdi"
    folder.mkdir()
    files = {"gpus.yaml": GPUS.replace("FOLDER", str(folder)), "library": "lib", "a.json": "[" * 9999, "b.yaml": "\0:"}
    for name, text in files.items():
        (folder / name).write_text(text)
    info = engine.json("/info")
    assert [device["ID"] for device in info["DiscoveredDevices"]] == ["nvidia.com/gpu=0", "nvidia.com/gpu=all"]
    assert sum("CDI specification" in warning for warning in info["Warnings"]) == 2
    script = "echo $DRIVER $(cat /lib/libgpu.so) $(head -c 3 /dev/gpu0 | wc -c) $(id -G | grep -o 44)"
    assert engine.out("run", "--gpus=1", "busybox", "sh", "-c", script) == "550 lib 3 44"
    host = {"DeviceRequests": [{"Driver": "cdi", "DeviceIDs": ["nvidia.com/gpu=0", "a.b/c=d"]}]}
    created = engine.post("/containers/create", {"Image": "busybox", "HostConfig": host})
    assert "unresolvable CDI devices a.b/c=d" in refusal(engine, "start", created["Id"])
    if not (shutil.which("runc") or shutil.which("crun")):
        assert "does not run hooks" in refusal(engine, "run", "--gpus=all", "busybox")
    engine.cli("run", "--gpus=all", "--runtime=oci", "busybox", "true")
    (folder / "hooked").unlink()
    monkeypatch.setenv("PATH", os.path.dirname(tool("runc")), prepend=":")
    engine.restart()
    gpu = engine.out("run", "-d", "--gpus=all", "busybox", "sleep", "99")
    assert engine.out("exec", gpu, "cat", "/lib/libgpu.so") == "lib"
    assert (folder / "hooked").exists()


def test_only_the_propagated_mount_of_a_plugin_reaches_the_host(tmp_path: Path) -> None:
    """As with systemd, both roots are on shared mounts, and on different ones."""
    with contextlib.ExitStack() as stack:
        run = tmp_path / "run"
        run.mkdir()
        subprocess.run(["mount", "-t", "tmpfs", "--make-shared", "none", run], check=True)
        stack.callback(subprocess.run, ["umount", "--lazy", run], check=True)
        (run / "exec").mkdir()
        engine = stack.enter_context(contextlib.closing(Engine()))
        (engine.root / "exec").symlink_to(run / "exec")
        engine.start()
        engine.cli("plugin", "create", "shelf", shelf(tmp_path, "v1", str(tmp_path / "v1")))
        engine.cli("plugin", "enable", "shelf")
        stack.callback(engine.cli, "plugin", "rm", "-f", "shelf")
        engine.load_busybox()
        stack.callback(clear, engine)
        engine.cli("run", "-d", "--volume-driver=shelf", "-v", "one:/data", "busybox", "sleep", "1000")
        plugins = engine.data_root / "plugins"
        (propagated,) = plugins.glob("*/propagated-mount")
        places = [place for place in mount_points() if place.startswith((f"{engine.root}/", f"{run}/"))]
        assert places == [str(propagated), f"{propagated}/one", f"{engine.data_root}/volumes/one/_data"]
        assert engine.json("/drift") == []

        (foreign,) = plugins.glob("*/rootfs/proc")
        subprocess.run(["mount", "-t", "proc", "proc", foreign], check=True)
        stack.callback(subprocess.run, ["umount", foreign], check=True)
        assert engine.post("/drift/repair") == []
        assert str(foreign) in mount_points()
