"""The engine, or dockerd, as the service of a host: with its default paths, and with a registry beside it."""

import os
import re
import shutil
import signal
import sys
from pathlib import Path

import pytest

from engine.daemon import stalls
from engine.version import ENGINE_VERSION
from tests.programs.host import Host, wait_for
from tests.support.clients.cli_plugins import write_cli_plugins
from tests.support.engine import ROOT, python_of
from tests.support.images import busybox_layer, image_of, layer_of
from tests.support.servers.registry import TOOLS, find_tool, tool

REGISTRY = "127.0.0.1:5000"
PAUSE_IMAGE = f"{REGISTRY}/pause:1"
WEB_IMAGE = f"{REGISTRY}/web"
"""Its tags `1` and `2` serve `version 1` and `version 2` on port 8080, and their host name at `/name`."""
CNI_FOLDERS = "/opt/cni/bin:/usr/lib/cni"
_UNTIL_STOPPED = "trap 'exit 0' TERM INT; {} & wait"
_REGISTRY_CONFIG = f"""
version: 0.1
log: {{level: error, accesslog: {{disabled: true}}}}
storage: {{filesystem: {{rootdirectory: /var/lib/registry}}}}
http: {{addr: "{REGISTRY}"}}
"""
_CONTAINER_ID = re.compile(r"[0-9a-f]{64}")


def cni_folder() -> str:
    """Return the folder of the CNI plugins, or ""."""
    return os.path.dirname(shutil.which("host-local", path=f"{os.environ['PATH']}:{CNI_FOLDERS}") or "")


def require(*programs: str, guide: str) -> None:
    """End the session with a list of everything that is missing. Programs of `make tools` count as present."""
    missing = [f"{name} on PATH" for name in (*programs, "iptables", "docker-registry") if not find_tool(name)]
    if not cni_folder():
        missing.append(f"the CNI plugins on PATH or in {CNI_FOLDERS.replace(':', ' or ')}")
    if os.geteuid() != 0:
        missing.append("root")
    if missing:
        pytest.exit(f"this trial needs {', '.join(missing)}. See {guide}.", returncode=1)


class Daemon:
    """What serves /run/docker.sock on a host."""

    folders_of_containers: tuple[str, ...] = ()
    """Folders that are empty if there is no container."""

    def __init__(self, host: Host) -> None:
        self.host = host
        self._mounts_at_boot = self._mounts()

    def launch(self) -> None:
        raise NotImplementedError

    def start(self) -> None:
        self.launch()
        self.host.wait_for(lambda: self.host.attempt(tool("docker"), "version").returncode == 0, "the daemon answers")

    def crash(self) -> None:
        """`kill -9`, and start again as systemd would."""
        self.host.stop("daemon", signal.SIGKILL)
        self.start()

    def upgrade(self) -> None:
        self.host.stop("daemon", signal.SIGTERM)
        self.start()

    def docker(self, *arguments: str) -> str:
        return self.host.run(tool("docker"), *arguments)

    def publish_images(self) -> None:
        """Start the host's registry and move the images there, so that the orchestrator has to pull them."""
        self.host.write("/etc/registry.yml", _REGISTRY_CONFIG)
        self.host.start("registry", tool("docker-registry"), "serve", "/etc/registry.yml")
        base = busybox_layer()
        images = {PAUSE_IMAGE: image_of(base, Cmd=["/bin/sh", "-c", _UNTIL_STOPPED.format("sleep 1000000")])}
        for version in (1, 2):
            page = layer_of({"www": None, "www/index.html": b"version %d" % version})
            server = _UNTIL_STOPPED.format("hostname > /www/name; echo listening; httpd -f -p 8080 -h /www")
            images[f"{WEB_IMAGE}:{version}"] = image_of(base, page, Cmd=["/bin/sh", "-c", server], Env=["PATH=/bin"])
        self.host.wait_for(lambda: self.host.attempt("curl", REGISTRY).returncode == 0, "the registry answers")
        for name, image in images.items():
            (archive := self.host.folder / "image.tar").write_bytes(image.docker_archive(name))
            self.docker("load", "--input", str(archive))
            self.docker("push", name)
        self.docker("rmi", *images)

    def leftovers(self) -> list[str]:
        """Return what exists for containers. A process of one would keep its cgroup, so that is found too."""
        host = self.host
        names = self.docker("ps", "--all", "--format", "{{.Names}}").split()
        links = host.run("ip", "-brief", "link", "show", "type", "veth").splitlines()
        cgroups = [folder for root in host.cgroups for folder, _, _ in os.walk(root)]
        folders = [host.path(folder) for folder in self.folders_of_containers]
        return [
            *(f"container {name}" for name in names),
            *(f"link {link.split()[0]}" for link in links if not link.startswith("eth0@")),
            *(f"mount {mount}" for mount in self._mounts() - self._mounts_at_boot),
            *(f"cgroup {cgroup}" for cgroup in cgroups if _CONTAINER_ID.search(cgroup)),
            *(f"file {folder / name}" for folder in folders if folder.exists() for name in os.listdir(folder)),
        ]

    def _mounts(self) -> set[str]:
        mount_points = (line.split()[4] for line in self.host.path("/proc/1/mountinfo").read_text().splitlines())
        return {path for path in mount_points if path.startswith(("/var/lib/", "/run/netns/", "/run/ishmael/"))}


class Ishmael(Daemon):
    """The engine. It runs from the working tree, and the host's docker CLI has its plugins.

    Args:
        is_former: Begin as a former version, from which `upgrade` changes to the working tree. That version is a copy
            of the source tree that ISHMAEL_FORMER names, or else of this one.
    """

    folders_of_containers = (
        *(f"/var/lib/ishmael/{name}" for name in ("containers", "rootfs", "volumes", "trash", "supervisor/exits")),
        "/run/ishmael/groups",
    )

    def __init__(self, host: Host, *, is_former: bool = False) -> None:
        super().__init__(host)
        host.write("/etc/ishmael/daemon.json", '{"ip-forward-no-drop": true}')
        write_cli_plugins(host.folder / ".docker")
        self._source = ROOT
        self._python = sys.executable
        if is_former:
            release = Path(os.environ.get("ISHMAEL_FORMER") or ROOT).resolve()
            self._source = host.folder / "former"
            self._python = python_of(release)
            for package in ("engine", "replay"):
                shutil.copytree(release / package, self._source / package)
            with (self._source / "engine/version.py").open("a") as module:
                module.write('ENGINE_VERSION += "+former"\n')

    def launch(self) -> None:
        self.host.start("daemon", self._python, "-m", "engine", cwd=self._source)

    def upgrade(self) -> None:
        """Take the steps of an installation: a dry run of the new version, then a restart."""
        assert "+former" in self.docker("version")
        self.host.run(sys.executable, "-m", "engine", "dry-run")
        self._source = ROOT
        self._python = sys.executable
        super().upgrade()
        versions = self.docker("version")
        assert ENGINE_VERSION in versions and "+former" not in versions

    def assert_clean(self) -> None:
        """Wait until nothing is left of any container. Then check the log, and what the engine has printed."""
        try:
            wait_for(lambda: not self.leftovers(), "the containers are gone")
        except AssertionError:
            pytest.fail("left behind:\n" + "\n".join(self.leftovers()))
        self.host.run(sys.executable, "-m", "replay", "verify")
        for log in (self.host.folder / "daemon.log", self.host.path("/run/ishmael/supervisor.log")):
            text = log.read_text(errors="replace") if log.exists() else ""
            assert "Traceback" not in text and stalls.MESSAGE not in text, text


class Dockerd(Daemon):
    """Debian's dockerd with `live-restore`, which keeps its containers running. Its upgrade is only a restart."""

    def launch(self) -> None:
        libraries = ":".join(str(path) for path in (TOOLS.parent / "lib").glob("*-linux-gnu"))
        path = f"{TOOLS}:{TOOLS.parent / 'sbin'}:{os.environ['PATH']}"
        flags = ("--live-restore", "--exec-opt", "native.cgroupdriver=cgroupfs")
        self.host.start("daemon", "env", f"PATH={path}", f"LD_LIBRARY_PATH={libraries}", tool("dockerd"), *flags)
