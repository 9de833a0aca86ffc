"""What a build has done, in a form that two daemons can have in common."""

import hashlib
import io
import json
import os
import re
import tarfile
from typing import Any

from tests.support.engine import Daemon

RECENT_S = 1_600_000_000
"""A later time is that of a build, and differs."""
_STEP = re.compile(r"\[(?!internal)[^]]*\d+/\d+\] (?!FROM )")


def steps_that_ran(progress: str) -> set[str]:
    """Return the names of the instructions that did not come from the cache.

    The plain progress cannot tell this. dockerd merges the layer of a `COPY --link` only when a later step needs the
    files, which may be in another build. That build reports the step as cached, and then again while it merges.

    Args:
        progress: The output of `--progress=rawjson`.
    """
    # buildx 0.13 indents each update and capitalizes its keys. Later versions do neither.
    decoder = json.JSONDecoder(object_pairs_hook=lambda pairs: {key.lower(): value for key, value in pairs})
    updates = [decoder.raw_decode(progress, start.start())[0] for start in re.finditer(r"^{", progress, re.MULTILINE)]
    vertices = [vertex for update in updates for vertex in update.get("vertexes") or ()]
    cached = {vertex["digest"] for vertex in vertices if vertex.get("cached")}
    names = {vertex["name"] for vertex in vertices if vertex.get("completed") and vertex["digest"] not in cached}
    return {name.replace("] LINK ", "] ") for name in names if _STEP.match(name)}


def described(layer: tarfile.TarFile, member: tarfile.TarInfo) -> dict[str, object]:
    content = layer.extractfile(member).read() if member.isreg() else b""
    return {
        "type": member.type.decode(),
        "mode": f"{member.mode & 0o7777:o}",
        "owner": f"{member.uid}:{member.gid}",
        "directory time" if member.isdir() else "time": int(member.mtime) if member.mtime < RECENT_S else "recent",
        "target": member.linkname,
        "device": [member.devmajor, member.devminor],
        "attributes": {key: value for key, value in member.pax_headers.items() if "xattr" in key},
        "content": content.decode(errors="replace") if len(content) < 2000 else hashlib.sha256(content).hexdigest(),
    }


def apply_layer(files: dict[str, object], layer: tarfile.TarFile) -> None:
    """Remove what the layer's whiteouts and files hide, and add its entries."""
    added: dict[str, object] = {}
    for member in layer:
        path = os.path.normpath(f"/{member.name}")
        folder, name = os.path.split(path)
        if name == ".wh..wh..opq":
            hidden = folder
        elif name.startswith(".wh."):
            hidden = os.path.join(folder, name.removeprefix(".wh."))
            files.pop(hidden, None)
        else:
            hidden = path if path in files and not member.isdir() else None
            added[path] = described(layer, member)
        for below in [other for other in files if other.startswith(f"{hidden}/")] if hidden else ():
            del files[below]
    files.update(added)


def saved_image(daemon: Daemon, name: str = "built") -> dict[str, Any]:
    """Return the configuration of an image with its history, the number of its layers, and its files."""
    status, saved = daemon.request("GET", f"/images/{name}/get")
    assert status == 200, saved
    files: dict[str, object] = {}
    with tarfile.open(fileobj=io.BytesIO(saved)) as archive:
        [manifest] = json.load(archive.extractfile("manifest.json"))
        config = json.load(archive.extractfile(manifest["Config"]))
        for path in manifest["Layers"]:
            with tarfile.open(fileobj=archive.extractfile(path)) as layer:
                apply_layer(files, layer)
    return {"layers": len(config.pop("rootfs")["diff_ids"]), "config": config, "files": files}
