"""The commands of a history as requests to one daemon, and descriptions of their results without digests."""

import gzip
import io
import json
import re
import tarfile
from collections.abc import Mapping
from compression import zstd
from typing import Any
from urllib.parse import urlencode

from tests.support.engine import Daemon
from tests.support.images import digest, layer_of
from tests.twin.images.catalog import LABEL, PLATFORMS, V7, Catalog, Descriptor, children, platform_object
from tests.twin.images.registry import ADDRESS, Content, Registry

Outcome = dict[str, Any]
"""Has `status`, which is OK or an error's status and message. An error in a stream of messages counts as 500."""
OK = "200"
DEFAULT = ""
"""In place of a platform: the request names none."""


def full_name(name: str) -> str:
    """Return a name such as `a:1` with the registry. Ids and digests stay as they are."""
    return name if name.startswith("sha256:") else f"{ADDRESS}/{name}"


def _platform_json(platform: str) -> str:
    return json.dumps(platform_object(platform)) if platform else ""


def _outcome(status: int, body: bytes) -> Outcome:
    if status >= 400:
        return {"status": f"{status} {json.loads(body)['message']}"}
    errors = [json.loads(line)["errorDetail"] for line in body.splitlines() if b'"errorDetail"' in line]
    return {"status": f"500 {errors[0]['message']}" if errors else OK}


def _files(archive: bytes) -> dict[str, bytes]:
    if archive.startswith(b"\x1f\x8b"):
        archive = gzip.decompress(archive)
    elif archive.startswith(b"\x28\xb5\x2f\xfd"):
        archive = zstd.decompress(archive)
    with tarfile.open(fileobj=io.BytesIO(archive), mode="r:") as tar:
        return {entry.name: tar.extractfile(entry).read() for entry in tar if entry.isfile()}


class ImageClient:
    """One daemon and its registry, in one history."""

    def __init__(self, daemon: Daemon, registry: Registry, catalog: Catalog) -> None:
        self.daemon = daemon
        self.registry = registry
        self.catalog = catalog
        registry.content = Content(dict(catalog.blobs))

    def _send(self, method: str, path: str, body: object = None, /, **query: object) -> tuple[int, bytes]:
        headers = {"X-Registry-Auth": "e30=", **({"Content-Type": "application/x-tar"} if type(body) is bytes else {})}
        parameters = urlencode({key: value for key, value in query.items() if value})
        return self.daemon.request(method, f"{path}?{parameters}", body, **headers)

    # -- what it has ---------------------------------------------------------------------------------------------------

    def rows(self, *, with_manifests: bool = False) -> list[dict[str, Any]]:
        """Return the rows of `docker images --all` for the images of the catalog, and for those made from them."""
        rows = self.daemon.json(f"/images/json?all=1&manifests={with_manifests:d}")
        for row in rows:  # dockerd also lists a name with a digest as a tag.
            row["RepoTags"] = [tag for tag in row["RepoTags"] or () if "@" not in tag]
        return [row for row in rows if "busybox:latest" not in row["RepoTags"]]

    def ids(self) -> dict[str, str]:
        """Return the id that `docker images` shows for each name."""
        ids = {tag.removeprefix(f"{ADDRESS}/"): row["Id"] for row in self.rows() for tag in row["RepoTags"]}
        return dict(sorted(ids.items()))

    def inspect(self, name: str, platform: str = DEFAULT) -> dict[str, Any] | None:
        status, body = self._send("GET", f"/images/{full_name(name)}/json", platform=_platform_json(platform))
        assert status in (200, 404), body
        return json.loads(body) if status == 200 else None

    def images(self, name: str) -> dict[str, str]:
        """Return the image that a name has for each platform: its name in the catalog, and its number of layers."""
        found = {platform: self.inspect(name, platform) for platform in PLATFORMS}
        return {
            platform: f"{image['Config']['Labels'][LABEL]}/{len(image['RootFS']['Layers'])}"
            for platform, image in found.items()
            if image and image["RootFS"].get("Layers")  # dockerd also answers if only the manifest is left.
        }

    def available(self, name: str) -> list[str]:
        """Return the manifests of a name's index that `docker image inspect` shows as available."""
        manifests = self.daemon.json(f"/images/{full_name(name)}/json?manifests=1")["Manifests"]
        return sorted(self.catalog.labels[manifest["ID"]] for manifest in manifests if manifest["Available"])

    def attesters(self, name: str) -> list[str]:
        """Return the indexes of the catalog whose attestations the daemon shows for a name."""
        _, body = self._send("GET", f"/images/{full_name(name)}/attestations", statement=1)
        return sorted(set(re.findall(r'"builder": ?\{"id": ?"([^"]+)"', body.decode())))

    # -- commands ------------------------------------------------------------------------------------------------------

    def publish(self, name: str, document: str) -> None:
        """Let a name in the registry refer to a document of the catalog."""
        self.registry.content.tags[name] = self.catalog.documents[document]["digest"]

    def pull(self, name: str, platform: str) -> Outcome:
        return _outcome(*self._send("POST", "/images/create", fromImage=full_name(name), platform=platform))

    def load(self, documents: Mapping[str, str], platform: str = DEFAULT) -> Outcome:
        archive = self.catalog.archive({full_name(name): document for name, document in documents.items()})
        return _outcome(*self._send("POST", "/images/load", archive, quiet=1, platform=_platform_json(platform)))

    def tag(self, source: str, name: str) -> Outcome:
        repository, _, tag = full_name(name).rpartition(":")
        return _outcome(*self._send("POST", f"/images/{full_name(source)}/tag", repo=repository, tag=tag))

    def build(self, base: str, name: str, platform: str, file: str, *, buildkit: bool) -> Outcome:
        """Build an image that adds one file."""
        dockerfile = f"FROM {full_name(base)}\nCOPY {file} /\n"
        context = layer_of({"Dockerfile": dockerfile.encode(), file: self.catalog.salt.encode()})
        query = {"t": full_name(name), "platform": platform, "version": 2 if buildkit else 1, "forcerm": 1}
        with self.registry.emptied():  # Unless buildx tells it otherwise, BuildKit prefers the registry's image.
            return _outcome(*self._send("POST", "/build", context, **query))

    def run(self, name: str, platform: str, *, commit_as: str = "", file: str = "") -> Outcome:
        """Create a container, read which image it has, and remove it. With `commit_as`, add a file and commit it."""
        settings = {"Image": full_name(name), "HostConfig": {"NetworkMode": "none", "AutoRemove": True}}
        status, body = self._send("POST", "/containers/create", settings, platform=platform)
        if status != 201:
            return _outcome(status, body)
        container = json.loads(body)["Id"]
        try:
            labels = self.daemon.json(f"/containers/{container}/json")["Config"]["Labels"]
            outcome = {"status": OK, "image": labels[LABEL]}
            if commit_as:
                added = layer_of({file: self.catalog.salt.encode()})
                assert self._send("PUT", f"/containers/{container}/archive", added, path="/")[0] == 200
                repository, _, tag = full_name(commit_as).rpartition(":")
                outcome |= _outcome(*self._send("POST", "/commit", {}, container=container, repo=repository, tag=tag))
            return outcome
        finally:
            self._send("DELETE", f"/containers/{container}", force=1)

    def remove(self, name: str, platform: str = DEFAULT, *, force: bool = False) -> Outcome:
        query = {"force": int(force), "platforms": _platform_json(platform)}
        return _outcome(*self._send("DELETE", f"/images/{full_name(name)}", **query))

    def prune(self, *, everything: bool) -> Outcome:
        filters = {"dangling": [json.dumps(not everything)], "label": [LABEL]}  # The label spares busybox.
        return _outcome(*self._send("POST", "/images/prune", filters=json.dumps(filters)))

    def undo(self) -> Outcome:
        return _outcome(*self._send("POST", "/undo/restore"))

    def save(self, name: str, platform: str = DEFAULT) -> Outcome:
        """Save a name, and describe the archive."""
        status, body = self._send("GET", "/images/get", names=full_name(name), platform=_platform_json(platform))
        if status != 200:
            return _outcome(status, body)
        try:
            files = _files(body)
        except tarfile.ReadError as error:
            return {"status": f"500 the archive is damaged: {error}"}
        if "index.json" not in files:
            return {"status": "500 the archive is damaged: it has no index.json"}
        blobs = {digest(content): content for path, content in files.items() if path.startswith("blobs/")}
        entries = json.loads(files["index.json"])["manifests"] or []
        referrers = [entry for entry in entries if "io.containerd.manifest.subject" in entry.get("annotations", {})]
        named = [entry for entry in entries if entry not in referrers]
        return {"status": OK, **self._describe(named, blobs), "referrers": len(referrers)}

    def push(self, name: str, platform: str = DEFAULT) -> Outcome:
        """Push a name to an empty registry, and describe what has arrived under it."""
        repository, _, tag = full_name(name).rpartition(":")
        with self.registry.emptied() as arrived:
            response = self._send("POST", f"/images/{repository}/push", tag=tag, platform=_platform_json(platform))
        if name not in arrived.tags:
            return _outcome(*response)
        return {**_outcome(*response), **self._describe([{"digest": arrived.tags[name]}], arrived.blobs)}

    # -- descriptions --------------------------------------------------------------------------------------------------

    def _describe(self, entries: list[Descriptor], blobs: Mapping[str, bytes]) -> Outcome:
        """Return `top`, the documents that have the name, and `manifests`, those below them with all their blobs."""
        manifests = set()
        pending = [entry["digest"] for entry in entries]
        while pending:
            current = pending.pop()
            if current not in blobs:
                continue
            document = json.loads(blobs[current])
            below = [child["digest"] for child in children(document)]
            if "manifests" in document:
                pending += below
            elif all(child in blobs for child in below):
                manifests.add(self._label(current, blobs))
        top = " + ".join(self._label(entry["digest"], blobs) for entry in entries)
        return {"top": top, "manifests": sorted(manifests)}

    def _label(self, document_digest: str, blobs: Mapping[str, bytes]) -> str:
        """Return a document's name in the catalog. One that the daemon has written gets a description."""
        if document_digest in self.catalog.labels:
            return self.catalog.labels[document_digest]
        document = json.loads(blobs[document_digest])
        if "manifests" in document:
            return "new index"
        config, *layers = (child["digest"] for child in children(document))
        if not blobs.keys() >= {config, *layers}:
            return "new manifest without its blobs"
        settings = json.loads(blobs[config])
        platform = "/".join(filter(None, map(settings.get, ("os", "architecture", "variant"))))
        platform = V7 if platform == "linux/arm" else platform
        contents = [self.catalog.labels.get(layer) or self._file_names(blobs[layer]) for layer in layers]
        return f"new {platform}: {', '.join(contents)}"

    @staticmethod
    def _file_names(layer: bytes) -> str:
        files = _files(layer)
        return f"{files['image'].decode()} repacked" if "image" in files else " ".join(sorted(files))
