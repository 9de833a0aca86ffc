"""What hosts have and public Compose files do not show: links, disks, labels and other projects.

A variation adds mounts to one service, below or beside the file's own, and prepares the host for them.
"""

import contextlib
import enum
import os
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest import mock

from tests.corpus import taming
from tests.corpus.sources import LABEL, Source, is_data

TARGET = "/added"
"""Where the service has the mount that a variation is about."""
_POOL = Path("/mnt/pool")
_DISK = Path("/mnt/disk")
_ETC_PROJECT = "/etc/docker/compose/project"


class Variation(enum.StrEnum):
    NONE = "none"
    NESTED_LINK = "nested-link"
    LINK_IN_PATH = "link-in-path"
    LEFT_OUT = "left-out"
    LEFT_OUT_READ_ONLY = "left-out-read-only"
    BELOW_ETC = "below-etc"
    SINGLE_FILE = "single-file"
    READ_ONLY = "read-only"
    SYSTEM_PATH = "system-path"
    UNMOUNTED_DISK = "unmounted-disk"
    OTHER_HOME = "other-home"
    SHARED_FOLDER = "shared-folder"
    SHARED_PARENT = "shared-parent"

    @property
    def project_folder(self) -> Path:
        return Path(_ETC_PROJECT if self is Variation.BELOW_ETC else taming.PROJECT)


class VariedProject:
    """A tamed project and its host.

    Attributes:
        links: The target of each link that was made.
        shared: The folder that a second project must mount writable, if any.
    """

    def __init__(self, variation: Variation, services: dict[str, Any], chosen: str) -> None:
        self._variation = variation
        self._services = services
        self._service = services[chosen]
        self.links: dict[Path, Path] = {}
        self.shared: Path | None = None

    def apply(self) -> None:
        """Change the services and the host. The paths of the file must not have been created yet."""
        project = self._variation.project_folder
        match self._variation:
            case Variation.NESTED_LINK:
                self._link(_bind(self._service, self._writable_folder() / "linked"))
            case Variation.LINK_IN_PATH:
                _bind(self._service, Path("/DATA/AppData/added"))
                sources = (source for service in self._services.values() for source in _bound(service))
                for top in {Path(*source.parts[:2]) for source in sources if len(source.parts) > 2}:
                    if not top.exists() and not Source(top).is_system:
                        self._link(top)
            case Variation.LEFT_OUT:
                _bind(self._service, self._writable_folder() / "media", is_left_out=True)
            case Variation.LEFT_OUT_READ_ONLY:
                reader = next((other for other in self._services.values() if other is not self._service), self._service)
                _bind(reader, self._writable_folder() / "media", is_left_out=True, read_only=True)
            case Variation.BELOW_ETC:
                _bind(self._service, project / "added")
            case Variation.SINGLE_FILE:
                _bind(self._service, project / "added.db").touch()
            case Variation.READ_ONLY:
                _bind(self._service, Path("/opt/appdata/added/conf"), read_only=True)
            case Variation.SYSTEM_PATH:
                _bind(self._service, Path("/var/log"))
            case Variation.UNMOUNTED_DISK:
                for folder in (_POOL, _bind(self._service, _DISK)):
                    folder.mkdir(parents=True, exist_ok=True)
                _mount_disk()
            case Variation.OTHER_HOME:
                _bind(self._service, Path("~/photos"), is_left_out=True)
            case Variation.SHARED_FOLDER:
                self.shared = self._writable_folder()
            case Variation.SHARED_PARENT:
                self.shared = _bind(self._service, Path("/srv/shared/added")).parent

    @property
    def has_accident(self) -> bool:
        return self._variation in (Variation.UNMOUNTED_DISK, Variation.OTHER_HOME)

    @contextlib.contextmanager
    def accident(self) -> Iterator[None]:
        """During the block, the source of `TARGET` is not the folder that the container has."""
        if self._variation is Variation.OTHER_HOME:
            with mock.patch.dict(os.environ, HOME="/home/other", DOCKER_CONFIG=str(Path.home() / ".docker")):
                yield
        else:
            self.unmount_disk()
            yield
            _mount_disk()

    def unmount_disk(self) -> None:
        if self._variation is Variation.UNMOUNTED_DISK:
            subprocess.run(["umount", _DISK], check=True)

    def make_links(self) -> None:
        for link, target in self.links.items():
            target.mkdir(parents=True, exist_ok=True)
            link.parent.mkdir(parents=True, exist_ok=True)
            if not link.is_symlink():
                link.symlink_to(target)

    def _link(self, path: Path) -> None:
        self.links[path] = _POOL / path.name
        self.make_links()

    def _writable_folder(self) -> Path:
        """Return an ordinary folder that the service can write. It gets one if the file has none."""
        for path in _bound(self._service, writable=True):
            is_folder = taming.path_kind(str(path)) == "folder" and not path.is_file()
            is_ordinary = is_data(path.resolve()) and not Source(path).is_system
            if is_folder and is_ordinary:
                return path
        return _bind(self._service, self._variation.project_folder / "outer", target="/outer")


def _bound(service: dict[str, Any], *, writable: bool = False) -> list[Path]:
    binds = (mount for mount in service.get("volumes", ()) if mount["type"] == "bind")
    return [Path(mount["source"]) for mount in binds if not (writable and mount.get("read_only"))]


def _bind(
    service: dict[str, Any], source: Path, *, target: str = TARGET, read_only: bool = False, is_left_out: bool = False
) -> Path:
    """Give a service a bind, and return its source."""
    mount = {"type": "bind", "source": str(source), "target": target, "read_only": read_only}
    service.setdefault("volumes", []).append(mount | {"bind": {"create_host_path": True}})
    if is_left_out:
        service.setdefault("labels", {})[LABEL] = f"-{target}"
    return source


def _mount_disk() -> None:
    subprocess.run(["mount", "--bind", _POOL, _DISK], check=True)
