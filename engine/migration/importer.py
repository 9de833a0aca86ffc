"""Copies the objects of a Docker that is switched off into a running engine (WIN-27).

It is a client of the API, so every object passes the engine's rules and has its events. Only the files of volumes and
containers are copied directly. An object gets its name or its files in a last step, so an interrupted import can be
repeated, and what exists under the same name is never replaced.
"""

from __future__ import annotations

import json
import os
import shutil
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

import httpx

from engine.config.daemon import ConfigError
from engine.drivers.linux.storage import kernel
from engine.drivers.linux.storage.confined import confined
from engine.drivers.linux.storage.copying import Copy, copy_over
from engine.migration.docker_root import UNREADABLE, DockerRoot, Document, container_body
from engine.printable import printable

IMPORTED, EXISTS = "imported", "exists already"


def import_docker(path: Path, socket: str, containerd: Path | None = None) -> None:
    """Print a line for each object. Raises ConfigError at the end if one has failed."""
    root, failed = DockerRoot(path, containerd), 0
    root.check()
    transport, patience = httpx.HTTPTransport(uds=socket), httpx.Timeout(None, connect=10)
    with httpx.Client(transport=transport, base_url="http://localhost", timeout=patience) as client:
        try:
            if client.get("/version").json()["Platform"]["Name"] != "Ishmael":
                raise ConfigError(f"unix://{socket} belongs to another engine: name Ishmael's socket with -H")
            info = client.get("/info").json()
            if info["Driver"] != "overlay2" or "name=userns" in info["SecurityOptions"]:
                raise ConfigError("import-docker needs an engine with overlay2, and without userns-remap")
            steps = list(_Import(root, client).steps())
        except httpx.HTTPError as error:
            raise ConfigError(f"no engine at unix://{socket}: start it, or name its socket with -H") from error
        except UNREADABLE as error:
            raise ConfigError(f"cannot read {path}: {error!r}") from error
        for what, step in steps:
            try:
                outcome = step()
            except (httpx.HTTPError, *UNREADABLE) as error:
                outcome, failed = f"failed: {error}", failed + 1
            print(printable(f"{what}: {outcome}"), flush=True)
    if failed:
        raise ConfigError(f"{failed} of {len(steps)} objects were not imported; the command can be repeated")


class _Import:
    def __init__(self, root: DockerRoot, client: httpx.Client) -> None:
        self._root, self._client = root, client
        self._unfinished_volumes: set[str] = set()

    def steps(self) -> Iterator[tuple[str, Callable[[], str]]]:
        networks, containers = self._root.networks(), self._root.containers()
        names = {each["Id"]: each["Name"] for each in networks} | {each["ID"]: each["Name"][1:] for each in containers}
        for image_id, tags in self._root.images().items():
            yield f"image {', '.join(tags) or image_id[7:19]}", partial(self._image, image_id, tags)
        for volume in self._root.volumes():
            yield f"volume {volume['Name']}", partial(self._volume, volume)
        for network in networks:
            yield f"network {network['Name']}", partial(self._network, network)
        for container in containers:
            yield f"container {names[container['ID']]}", partial(self._container, container, names)

    def _image(self, image_id: str, tags: list[str]) -> str:
        free = [tag for tag in tags if not self._get(f"/images/{tag}/json")]
        if not free and self._get(f"/images/{image_id}/json"):
            return EXISTS
        _checked(self._client.post("/images/load?quiet=1", content=self._root.image_archive(image_id, free)))
        return IMPORTED if free == tags else f"{IMPORTED}, without the names that are taken"

    def _volume(self, body: Document) -> str:
        self._unfinished_volumes.add(body["Name"])
        existed = self._get(f"/volumes/{body['Name']}")
        volume = _checked(self._client.post("/volumes/create", json=body))
        source, data = self._root.path / "volumes" / body["Name"] / "_data", Path(volume["Mountpoint"])
        plain = volume["Driver"] == "local" and "device" not in (volume["Options"] or {})
        users = self._client.get(
            "/containers/json", params={"all": 1, "filters": json.dumps({"volume": [body["Name"]]})}
        )
        if copies := plain and not os.listdir(data) and not users.json():
            staged = data.with_name("importing")
            shutil.rmtree(staged, ignore_errors=True)
            staged.mkdir()
            _copy(source, staged)
            staged.rename(data)
        self._unfinished_volumes.remove(body["Name"])
        return IMPORTED if copies or not existed else EXISTS

    def _network(self, body: Document) -> str:
        if self._get(f"/networks/{body['Name']}").get("Name") == body["Name"]:
            return EXISTS
        _checked(self._client.post("/networks/create", json=body))
        return IMPORTED

    def _container(self, kept: Document, names: dict[str, str]) -> str:
        name, staged, body = names[kept["ID"]], f"importing-{kept['ID']}", container_body(kept, names)
        if self._get(f"/containers/{name}/json").get("Name") == kept["Name"]:
            return EXISTS
        if kept["State"]["Running"]:
            raise ValueError("Docker has not stopped it")
        if any(point["Name"] in self._unfinished_volumes for point in (kept.get("MountPoints") or {}).values()):
            raise ValueError("one of its volumes was not imported")
        image = (kept.get("ImageManifest") or {}).get("digest") or kept["Image"]
        if self._get(f"/images/{body['Image']}/json").get("Id") != self._get(f"/images/{image}/json").get("Id"):
            body["Image"] = image  # the name has moved to another image
        self._client.delete(f"/containers/{staged}")
        _checked(self._client.post("/containers/create", params={"name": staged}, json=body))
        self._client.head(f"/containers/{staged}/archive?path=/")  # makes its read-write layer
        made = self._get(f"/containers/{staged}/json")
        _copy(self._root.written_by(kept), Path(made["GraphDriver"]["Data"]["UpperDir"]))
        folder = Path(self._get("/info")["DockerRootDir"], "containers", made["Id"])
        for log in (self._root.path / "containers" / kept["ID"]).glob("*-json.log*"):
            folder.mkdir(0o710, parents=True, exist_ok=True)
            shutil.copy2(log, folder / log.name.replace(kept["ID"], made["Id"]), follow_symlinks=False)
        kernel.syncfs(made["GraphDriver"]["Data"]["UpperDir"])
        _checked(self._client.post(f"/containers/{staged}/rename", params={"name": name}))
        return IMPORTED

    def _get(self, path: str) -> Document:
        """Return an object; {} if there is none."""
        response = self._client.get(path)
        return {} if response.status_code == 404 else _checked(response)


def _checked(response: httpx.Response) -> Document:
    """Return the last document of a response. Raises ValueError with the engine's message."""
    last: Document = json.loads((response.content.splitlines() or [b"{}"])[-1])
    if response.is_error or "error" in last:
        raise ValueError(last.get("message") or last.get("error"))
    return last


def _copy(source: Path, target: Path) -> None:
    """Copy with owners, links, holes and extended attributes, and so with the whiteouts of an overlay. A container that
    still runs under live-restore may change the source meanwhile."""
    with confined(str(source)) as mount:
        source_fd, target_fd = (os.open(path, os.O_RDONLY | os.O_DIRECTORY) for path in (mount, target))
        try:
            copy_over(source_fd, target_fd, Copy(is_layer=True))
        finally:
            os.close(source_fd)
            os.close(target_fd)
    kernel.syncfs(target)
