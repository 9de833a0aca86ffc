"""The requests to Docker and Ishmael that all parts of a migration share."""

import json
from collections.abc import Collection, Iterable
from typing import Any
from urllib.parse import quote

import httpx
import msgspec

from engine.aggregates.kept import ObjectKind
from engine.aggregates.system.imports import ObjectRef, ReportImport
from engine.aggregates.system.names import IMPORT_PREFIX
from engine.cli.migration.docker_root import UNREADABLE, Document
from engine.config.daemon import ConfigError
from engine.lib.errors import DriverError
from engine.lib.gocompat import regexp
from engine.lib.printable import printable
from engine.planning.imports import ImportStatus

FAILURES = (httpx.HTTPError, DriverError, *UNREADABLE)
_STAGED = regexp.compile(f"/{IMPORT_PREFIX}[0-9a-f]{{64}}")


def say(*lines: str) -> None:
    for line in lines:
        print(printable(line), flush=True)


def connect(socket: str) -> httpx.AsyncClient:
    """Return a client of the engine at a path. Its requests may take any time."""
    transport = httpx.AsyncHTTPTransport(uds=socket)
    return httpx.AsyncClient(transport=transport, base_url="http://localhost", timeout=httpx.Timeout(None, connect=10))


async def check_engine(client: httpx.AsyncClient, socket: str) -> None:
    """Raise ConfigError unless this is an Ishmael that can import."""
    if (await client.get("/version")).json()["Platform"]["Name"] != "Ishmael":
        raise ConfigError(f"unix://{socket} belongs to another engine: specify Ishmael's socket with -H")
    info = (await client.get("/info")).json()
    if info["Driver"] != "overlay2" or "name=userns" in info["SecurityOptions"]:
        raise ConfigError("import-docker needs an engine with overlay2, and without userns-remap")


def parse_response(response: httpx.Response) -> Document:
    """Return the last document of a response. Raises ValueError with the engine's message."""
    last: Document = json.loads((response.content.splitlines() or [b"{}"])[-1])
    if response.is_error or "error" in last:
        raise ValueError(last.get("message") or last.get("error"))
    return last


async def get(client: httpx.AsyncClient, path: str) -> Any:
    """Return the JSON at a path. Raises ValueError with the engine's message."""
    response = await client.get(path)
    return parse_response(response) if response.is_error else response.json()


def texts(refs: Iterable[ObjectRef]) -> tuple[str, ...]:
    return tuple(sorted(map(str, refs)))


async def report(client: httpx.AsyncClient, command: ReportImport) -> None:
    """Record in Ishmael's log how far the import is."""
    parse_response(await client.post("/imports/progress", json=msgspec.to_builtins(command)))


async def read_status(client: httpx.AsyncClient) -> ImportStatus:
    """Return what Ishmael's log says about the import."""
    return msgspec.convert(await get(client, "/imports/status"), ImportStatus)


async def inspect(client: httpx.AsyncClient, ref: ObjectRef) -> Document:
    """Return an object's document; {} if there is none."""
    suffix = "/json" if ref.kind in (ObjectKind.CONTAINER, ObjectKind.IMAGE) else ""
    response = await client.get(_path(ref) + suffix)
    document = {} if response.status_code == 404 else parse_response(response)
    is_named = document.get("Name", "").removeprefix("/") == ref.name  # and not a prefix of an id
    return document if is_named or ref.kind is ObjectKind.IMAGE else {}


def _path(ref: ObjectRef) -> str:
    return f"/{ref.kind.value}s/{quote(ref.name, safe='/:@')}"


async def users_of(client: httpx.AsyncClient, volume: str) -> list[ObjectRef]:
    """Return the containers that mount a volume."""
    response = await client.get("/containers/json", params={"all": 1, "filters": json.dumps({"volume": [volume]})})
    return [ObjectRef.container(name_of(row)) for row in response.raise_for_status().json()]


def name_of(row: Document) -> str:
    """Return the name of a container in a list. Its other names, such as `/web/db`, are those of links."""
    return str(next((name[1:] for name in row["Names"] if name.count("/") == 1), row["Id"]))


async def remove(client: httpx.AsyncClient, refs: Collection[ObjectRef], *, forget: bool) -> None:
    """Remove those of the objects that exist, and half-imported containers. With `forget`, undo does not keep them.

    A plugin's volume always stays: it is no copy, so the plugin would delete the only data.
    """
    rows = await get(client, "/containers/json?all=1")
    staged = [ObjectRef.container(name[1:]) for row in rows for name in row["Names"] if _STAGED.fullmatch(name)]
    # Containers come first, because they use the others, and tags before ids.
    for ref in sorted((*staged, *refs), key=lambda ref: (ref.kind is not ObjectKind.CONTAINER, "sha256:" in ref.name)):
        found = await inspect(client, ref)
        if not found or (ref.name.startswith("sha256:") and found["RepoTags"]):  # Those tags are the user's.
            continue
        if ref.kind is ObjectKind.VOLUME and found["Driver"] != "local":
            continue
        response = await client.delete(f"{_path(ref)}?force=1")
        if ref.kind is ObjectKind.IMAGE and response.status_code == 409:
            continue  # It is in use. A parent is removed with its last child.
        response.raise_for_status()
        if forget:
            await client.post("/undo/forget", params={"type": ref.kind.value, "name": found.get("Id", ref.name)})
