"""Reads the data root of a dockerd.

Both overlay2 and containerd's image store are understood. Every file is opened read-only, and methods raise one of
UNREADABLE. Source: moby daemon/internal/{image,layer}, daemon/container, daemon/volume, daemon/libnetwork/network.go;
github.com/vbatts/tar-split.
"""

import base64
import fcntl
import gzip
import hashlib
import json
import os
import tarfile
import time
import zlib
from collections.abc import Iterable, Iterator, Sequence
from functools import cached_property
from pathlib import Path
from typing import Any

from engine.aggregates.values.image.manifest import match_config_keys
from engine.cli.migration.containerd_root import ContainerdRoot
from engine.config.daemon import ConfigError
from engine.drivers.linux.storage.tree.overlay_view import is_metacopy, path_below
from engine.formats import bolt
from engine.lib.files import is_directory, is_file, is_link, names_in
from engine.lib.gocompat import json_matching

Document = dict[str, Any]
UNREADABLE = (OSError, ValueError, LookupError, TypeError, AttributeError, EOFError, zlib.error)
CHUNK_BYTES = 1 << 20
LOST_AND_FOUND = "lost+found"
"""If `volumes` has a disk of its own, dockerd takes this folder for a volume."""
_CREATED_BY_DOCKERD = 1
_FILE = 1
"""The type of a tar-split entry that stands for a file's content. The others have the tar's own bytes."""


class DockerRoot:
    """A read-only view of dockerd's data root.

    Args:
        path: The data root.
        containerd: containerd's root. By default that of the containerd which dockerd starts itself, or else the folder
            next to `path`.
        driver: The storage driver that `docker info` names; "" if it is unknown. The disk does not say which is in use.
    """

    def __init__(self, path: Path, containerd: Path | None = None, driver: str = "") -> None:
        self.path = path
        self.driver = driver
        self._images = path / "image/overlay2"
        self._containerd_candidates = (
            [containerd] if containerd else [path / "containerd/daemon", path.parent / "containerd"]
        )

    @cached_property
    def containerd_path(self) -> Path:
        return max(self._containerd_candidates, key=lambda path: ContainerdRoot(path).has_database())

    @cached_property
    def _containerd(self) -> ContainerdRoot:
        return ContainerdRoot(self.containerd_path)

    def check_store(self) -> None:
        """Raise ConfigError if this is not a supported data root."""
        stores = self.path / "image"
        drivers = {name for name in names_in(stores) if is_file(stores / name / "repositories.json")}
        is_classic = self.driver != "overlayfs" if self.driver else bool(drivers)  # A former driver leaves its folder.
        has_store = "overlay2" in drivers if is_classic else self._containerd.has_database()
        if not has_store or not is_file(self.path / "volumes/metadata.db"):
            raise ConfigError(
                f"{self.path} is not a data root of dockerd with overlay2 or with containerd's image store "
                "(see --containerd-root). With other storage drivers, move images with "
                "`docker save` and `docker load`"
            )

    def check(self) -> None:
        """Raise ConfigError if this is not a supported data root, or if its dockerd runs."""
        self.check_store()
        with open(self.path / "volumes/metadata.db", "rb") as file:
            try:
                fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
            except BlockingIOError as error:
                raise ConfigError(f"dockerd is running on {self.path}: stop it first") from error

    def check_owner(self) -> None:
        """Raise ConfigError if the users of containers had other ids. dockerd gives this folder to their root."""
        status = (self.path / "containers").stat()
        is_remapped = status.st_uid == 0 and status.st_gid != 0
        if is_remapped or status.st_uid != os.geteuid():
            raise ConfigError(
                f"{self.path}/containers belongs to {status.st_uid}:{status.st_gid}, as with a rootless Docker or with "
                "userns-remap, so the files would arrive with the wrong owners. Move images with `docker save`, and "
                "volumes with `tar` in a container"
            )

    def images(self) -> dict[str, list[str]]:
        """Return each image's tags and repository digests by its id. After a change of the store, both have images.

        Untagged build steps that no container uses are left out. Of `contested_tags`, an image keeps its own only if it
        is in the store that Docker uses.
        """
        names_by_id = self._containerd.images() | self._classic_images()
        for tag, by_driver in self.contested_tags().items():
            for image_id in (other_id for driver, other_id in by_driver.items() if driver != self.driver):
                names_by_id[image_id] = [name for name in names_by_id[image_id] if _familiar(name) != tag]
        steps = {*self.parents().values()} - {container.get("Image") for container in self.containers()}
        return {image_id: names for image_id, names in names_by_id.items() if names or image_id not in steps}

    def requested_digests(self) -> set[str]:
        """Return the repository digests that were pulled as such. Only containerd's store records that."""
        return self._containerd.requested_digests()

    def contested_tags(self) -> dict[str, dict[str, str]]:
        """Return the tags that mean another image in each store, with the ids by storage driver."""
        classic = {name: image_id for image_id, names in self._classic_images().items() for name in names}
        return {
            tag: {"overlay2": classic[tag], "overlayfs": image_id}
            for image_id, names in self._containerd.images().items()
            for tag in map(_familiar, names)
            if "@" not in tag and tag in classic and not self._is_same_image(classic[tag], image_id)
        }

    def _is_same_image(self, classic_id: str, containerd_id: str) -> bool:
        try:
            return bool(_parsed_config(self._classic_config(classic_id)) == self._containerd.config(containerd_id))
        except UNREADABLE:  # The import of that image reports it.
            return False

    def parents(self) -> dict[str, str]:
        """Return the id of each image's parent, if it has one."""
        metadata = self._images / "imagedb/metadata/sha256"
        files = filter(is_file, (metadata / name / "parent" for name in names_in(metadata)))
        return self._containerd.parents() | {f"sha256:{file.parent.name}": file.read_text() for file in files}

    def _classic_images(self) -> dict[str, list[str]]:
        if not is_file(self._images / "repositories.json"):
            return {}
        names_by_id: dict[str, list[str]] = {
            f"sha256:{name}": [] for name in sorted(os.listdir(self._images / "imagedb/content/sha256"))
        }
        for names in _read_json(self._images / "repositories.json")["Repositories"].values():
            for name, image_id in names.items():
                names_by_id.get(image_id, []).append(name)
        return names_by_id

    def image_archive(self, image_id: str, tags: list[str]) -> Iterator[bytes]:
        """Yield what `docker save` would. The layers have their original bytes, so the image keeps its id."""
        if image_id in self._containerd.images():
            for name, content in self._containerd.layout(image_id, tags):
                yield from _tar_member(name, [content])
        else:
            yield from self._classic_archive(image_id, tags)
        yield bytes(2 * tarfile.BLOCKSIZE)

    def empty_image_archive(self, image_id: str, tags: list[str]) -> Iterator[bytes]:
        """Check that an image's files exist, and yield an archive of it without them. It has another id."""
        if image_id in self._containerd.images():
            config = self._containerd.config(image_id)
        else:
            config = _parsed_config(self._classic_config(image_id))
            for layer, trees in self._layers(config):
                list(_parts(layer, trees))
        config |= {"rootfs": {"type": "layers", "diff_ids": []}, "history": [], "comment": image_id}
        yield from _config_and_manifest(json.dumps(config).encode(), tags, [])
        yield bytes(2 * tarfile.BLOCKSIZE)

    def _classic_config(self, image_id: str) -> bytes:
        return (self._images / "imagedb/content" / image_id.replace(":", "/")).read_bytes()

    def _classic_archive(self, image_id: str, tags: list[str]) -> Iterator[bytes]:
        config = self._classic_config(image_id)
        layers = {
            f"{layer.name}/layer.tar": _parts(layer, trees) for layer, trees in self._layers(_parsed_config(config))
        }
        for name, parts in layers.items():
            yield from _tar_member(name, list(parts))
        yield from _config_and_manifest(config, tags, list(layers))

    def _layers(self, config: Document) -> Iterator[tuple[Path, list[Path]]]:
        """Yield the folder of each layer's records, with its tree and then those of the layers below it."""
        chain = ""
        trees: list[Path] = []
        for diff_id in config["rootfs"].get("diff_ids") or ():
            chain = f"sha256:{hashlib.sha256(f'{chain} {diff_id}'.encode()).hexdigest()}" if chain else diff_id
            layer = self._images / "layerdb" / chain.replace(":", "/")
            trees = [self._diff(layer / "cache-id").resolve(), *trees]
            yield layer, trees

    def _diff(self, id_file: Path) -> Path:
        return self.path / "overlay2" / id_file.read_text() / "diff"

    def volumes(self) -> list[Document]:
        """Return dockerd's records. Like dockerd, take the change time of a volume's folder for `CreatedAt` (ns)."""
        entries = sorted((self.path / "volumes").iterdir())
        folders = [path for path in entries if is_link(path) or is_directory(path)]
        records: dict[str, Document] = {folder.name: {"Name": folder.name} for folder in folders}
        stored = bolt.bucket((self.path / "volumes/metadata.db").read_bytes(), b"volumes")
        # The record of a volume that dockerd has found, and not created, has no name.
        records |= {key.decode(): json.loads(value) | {"Name": key.decode()} for key, value in stored.items()}
        records.pop(LOST_AND_FOUND, None)
        for name, record in records.items():
            if record.get("Driver") in (None, "", "local"):
                record["Options"] = _local_options(record, self.path / "volumes" / name / "opts.json")
        times = {folder.name: folder.lstat().st_ctime_ns for folder in folders}
        return [{**record, "CreatedAt": times.get(name) or time.time_ns()} for name, record in records.items()]

    def volume_data(self, name: str) -> Path:
        """Return the folder with a local volume's files. It may be a link or a mount."""
        return self.path / "volumes" / name / "_data"

    def logs(self, container_id: str) -> list[Path]:
        """Return the files with a container's output."""
        folder = self.path / "containers" / container_id
        prefixes = (f"{container_id}-json.log", "container-cached.log")
        local = [folder / "local-logs" / name for name in names_in(folder / "local-logs")]
        return [*(folder / name for name in names_in(folder) if name.startswith(prefixes)), *local]

    def networks(self) -> list[Document]:
        """Return dockerd's records, first those of configuration networks, because others refer to them."""
        return sorted(self._network_records("network"), key=lambda record: not record.get("configOnly"))

    def bridges(self) -> list[str]:
        """Return the names of the bridges that dockerd has created, and would delete with their networks."""
        records = self._network_records("bridge")
        return [record["BridgeName"] for record in records if record.get("BridgeIfaceCreator") == _CREATED_BY_DOCKERD]

    def _network_records(self, kind: str) -> list[Document]:
        entries = bolt.bucket((self.path / "network/files/local-kv.db").read_bytes(), b"libnetwork")
        prefix = f"docker/network/v1.0/{kind}/".encode()
        # Each value begins with its version, in eight bytes.
        return [json.loads(value[8:]) for key, value in entries.items() if key.startswith(prefix) and key != prefix]

    def containers(self) -> list[Document]:
        """Return dockerd's records. One that is damaged, which dockerd skips too, has only an `Error` and its id."""
        records = []
        for folder in sorted((self.path / "containers").iterdir()):
            path = folder / "config.v2.json"
            if not is_link(folder) and not is_file(path):  # The worker cannot see what is behind a link.
                continue
            try:
                records.append({**_read_json(path), "HostConfig": _read_json(path.with_name("hostconfig.json"))})
            except UNREADABLE as error:
                records.append({"ID": path.parent.name, "Error": f"its record is damaged: {error}"})
        return [record for record in records if not record.get("Managed")]

    def upper_dir(self, container: Document) -> Path:
        """Return the upper directory of a container."""
        if container["Driver"] == "overlayfs":
            return self._containerd.upper_dir(container["ID"])
        return self._diff(self._images / "layerdb/mounts" / container["ID"] / "mount-id")

    def lacks_layers(self, container: Document) -> bool:
        """Return whether containerd has some layers of a container's image only unpacked."""
        manifest = (container.get("ImageManifest") or {}).get("digest") or container["Image"]
        return bool(container["Driver"] == "overlayfs") and self._containerd.complete_config(manifest) is None

    def remains_of_image(self, container: Document) -> Document:
        """For a container without a complete image, return the `Image` with the same manifest, or its `LowerDirs`."""
        if container["Driver"] != "overlayfs":
            links = self.upper_dir(container).with_name("lower").read_text().split(":")
            return {"LowerDirs": [str((self.path / "overlay2" / link).resolve(strict=True)) for link in links]}
        same = self._containerd.image_with((container.get("ImageManifest") or {}).get("digest", ""))
        if same and not self.lacks_layers(container):
            return {"Image": same}
        _, *lowers = self._containerd.layer_dirs(container["ID"])
        return {"LowerDirs": [str(path.resolve(strict=True)) for path in lowers]}


def _parts(layer: Path, trees: Sequence[Path]) -> Iterator[bytes | Path]:
    with gzip.open(layer / "tar-split.json.gz") as lines:
        for entry in map(json.loads, lines):
            if entry["type"] != _FILE:
                yield base64.b64decode(entry["payload"] or "")
            elif entry.get("size"):
                name = entry.get("name") or os.fsdecode(base64.b64decode(entry["name_raw"]))
                file = _content_of(os.fsencode(name), trees)
                if file is None or file.lstat().st_size != entry["size"]:
                    raise ValueError(f"{name} is missing in its layer, or was changed there")
                yield file


def _content_of(name: bytes, trees: Sequence[Path]) -> Path | None:
    """Find a file's content. With metacopy or redirect_dir, a build step may have left it in a lower layer."""
    for tree in trees:
        path = Path(os.path.realpath(f"{tree}/{os.fsdecode(name)}"))
        if not path.is_relative_to(tree):  # an image chose the name
            break
        if is_file(path) and not is_metacopy(bytes(path)):
            return path
        name = path_below(bytes(tree), name)
    return None


def _familiar(name: str) -> str:
    """Return a name from containerd's store as the classic store spells it."""
    short = name.removeprefix("docker.io/library/")
    return name.removeprefix("docker.io/") if "/" in short else short


def _local_options(record: Document, file: Path) -> dict[str, str] | None:
    """Return a volume's options. dockerd shows those of the record, but mounts by the file, which may be edited."""
    stored = (json.loads(file.read_bytes()) if is_file(file) else None) or {}
    keys = {"type": "MountType", "o": "MountOpts", "device": "MountDevice"}
    others = {
        option: value for option, value in (record.get("Options") or {}).items() if option not in keys or not value
    }
    return others | {option: stored[key] for option, key in keys.items() if stored.get(key)} or None


def _parsed_config(blob: bytes) -> Document:
    return match_config_keys(json_matching.parse(blob))


def _config_and_manifest(config: bytes, tags: list[str], layers: list[str]) -> Iterator[bytes]:
    manifest = json.dumps([{"Config": "config.json", "RepoTags": tags, "Layers": layers}]).encode()
    yield from _tar_member("config.json", [config])
    yield from _tar_member("manifest.json", [manifest])


def _read_json(path: Path) -> Document:
    return dict(json.loads(path.read_bytes()))


def _read_chunks(parts: Iterable[bytes | Path]) -> Iterator[bytes]:
    for part in parts:
        if isinstance(part, bytes):
            yield part
            continue
        with part.open("rb") as file:
            while chunk := file.read(CHUNK_BYTES):
                yield chunk


def _tar_member(name: str, parts: Sequence[bytes | Path]) -> Iterator[bytes]:
    header = tarfile.TarInfo(name)
    header.size = sum(len(part) if isinstance(part, bytes) else part.lstat().st_size for part in parts)
    yield header.tobuf()
    yield from _read_chunks(parts)
    yield bytes(-header.size % tarfile.BLOCKSIZE)
