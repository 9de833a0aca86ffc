"""Takes the images to which containers were updated in Ishmael back to Docker.

Otherwise `docker compose up` would find the former image under the same name there, and start it on the newer data.
The two engines do not run at the same time, so the images wait in files.
"""

import json
from collections.abc import AsyncIterator, Collection, Iterable, Mapping
from pathlib import Path

import httpx
import trio

from engine.aggregates.kept import ObjectKind
from engine.aggregates.system.imports import ObjectRef
from engine.aggregates.values.image import reference
from engine.cli.migration.client import get, inspect, parse_response, say
from engine.cli.migration.containers import Containers
from engine.cli.migration.copies import Copy
from engine.cli.migration.docker_root import CHUNK_BYTES, Document
from engine.cli.migration.records import DockerObject
from engine.config.daemon import ConfigError
from engine.lib.errors import Rejected
from engine.lib.file_patterns import matching
from engine.lib.files import exists

Images = Mapping[str, str]
"""Ishmael's id of the image that each name must have in Docker."""
_PREFIX = "migration-image-"
_LOADED = "Loaded image ID: "


def needed(containers: Containers, imported: Mapping[str, str], running: Collection[str]) -> dict[str, str]:
    """Return the `Images` of the containers that were updated, and of the new ones that run.

    Args:
        containers: The containers that Ishmael has.
        imported: The ids of the images that containers had at the migration, by the names of the containers.
        running: The names of the containers that run, or that an earlier attempt has stopped.

    Raises:
        ConfigError: One name stands for two images.
    """
    users: dict[str, dict[str, str]] = {}
    newer = set()
    for name, container in containers.items():
        is_updated = name in imported and container["Image"] != imported[name]
        if (is_updated or name in running) and (tag := _tag_of(container)):
            users.setdefault(tag, {})[container["Image"]] = name
            if is_updated or name not in imported:
                newer.add(tag)
    for tag in sorted(newer):
        if len(users[tag]) > 1:
            raise ConfigError(
                f"the containers {' and '.join(sorted(users[tag].values()))} have different images under the name "
                f"{tag}, and Docker can have only one. Update them to the same image, or give each image a tag of "
                "its own and create its containers again with that"
            )
    return {tag: next(iter(users[tag])) for tag in sorted(newer)}


async def taken_down(ishmael: httpx.AsyncClient, containers: Containers, dockers: Iterable[DockerObject]) -> Containers:
    """Return Docker's containers that were removed in Ishmael, each with the image that its name stands for by now.

    That is the image with which its project would start again, and which may have written its data.
    """
    removed: dict[str, Document] = {}
    for original in dockers:
        if original.kind is ObjectKind.CONTAINER and original.name not in containers and "Error" not in original.record:
            tag = _tag_of(original.record)
            if tag and (image := await inspect(ishmael, ObjectRef(ObjectKind.IMAGE, tag))):
                removed[original.name] = {"Image": image["Id"], "Config": {"Image": tag}, "State": {"Running": False}}
    return removed


def _tag_of(container: Document) -> str:
    """Return the name with which a container was created; "" for an id or a digest, which no other image can have."""
    text = container["Config"].get("Image", "")
    try:
        named = reference.parse(text)
    except Rejected:
        return ""
    is_id = named.looks_like_id or container["Image"].removeprefix("sha256:").startswith(text)
    return "" if is_id or named.digest else named.with_default_tag().familiar


async def plan(ishmael: httpx.AsyncClient, images: Images, data_root: Path, docker_root: Path) -> list[Copy]:
    """Return the copies that the images need: into a file, and from there into Docker."""
    copies: list[Copy] = []
    for image_id, tag in {image_id: tag for tag, image_id in images.items()}.items():
        size_bytes = (await get(ishmael, f"/images/{image_id}/json"))["Size"]
        copies += (Copy(f"image {tag}", data_root, target, size_bytes) for target in (data_root, docker_root))
    return copies


async def save(ishmael: httpx.AsyncClient, images: Images, data_root: Path) -> None:
    """Write the files that an earlier attempt has not written. Raises ConfigError."""
    for tag, image_id in images.items():
        file = trio.Path(_file(data_root, image_id))
        if exists(file):
            continue
        staged = file.with_suffix(".new")
        try:
            async with ishmael.stream("GET", f"/images/{image_id}/get") as response, await staged.open("wb") as archive:
                if response.is_error:
                    await response.aread()
                    parse_response(response)
                async for chunk in response.aiter_bytes():
                    await archive.write(chunk)
            await staged.rename(file)
        except (httpx.HTTPError, OSError, ValueError) as error:
            raise ConfigError(f"image {tag} cannot be saved for Docker: {error}") from error
        finally:
            with trio.CancelScope(shield=True):
                await staged.unlink(missing_ok=True)


async def load(docker: httpx.AsyncClient, tag: str, image_id: str, data_root: Path) -> None:
    """Give Docker a saved image under a name. It can be repeated. Raises ConfigError."""
    try:
        await _load(docker, tag, _file(data_root, image_id))
    except (httpx.HTTPError, OSError, ValueError) as error:
        raise ConfigError(f"image {tag} cannot be loaded into Docker: {error}") from error


async def _load(docker: httpx.AsyncClient, tag: str, file: Path) -> None:
    response = await docker.post("/images/load?quiet=1", content=_chunks(file))
    parse_response(response)
    # The id depends on Docker's image store, and only this text has it.
    lines = [json.loads(line).get("stream", "") for line in response.content.splitlines()]
    loaded = next((line.removeprefix(_LOADED).strip() for line in lines if line.startswith(_LOADED)), "")
    if not loaded:
        raise ValueError("Docker has not named the image that it has loaded")
    name = reference.parse(tag)
    former = (await inspect(docker, ObjectRef(ObjectKind.IMAGE, tag))).get("Id", loaded)
    if former != loaded:
        aside = f"before-ishmael-{former.removeprefix('sha256:')[:12]}"
        parse_response(await docker.post(f"/images/{former}/tag", params={"repo": name.familiar_name, "tag": aside}))
        say(f"image {tag}: Docker's former one is now {name.familiar_name}:{aside}")
    parse_response(await docker.post(f"/images/{loaded}/tag", params={"repo": name.familiar_name, "tag": name.tag}))
    say(f"image {tag}: copied back")


def discard(data_root: Path) -> None:
    """Delete the files of all attempts."""
    for file in matching(data_root, f"{_PREFIX}*"):
        file.unlink()


def _file(data_root: Path, image_id: str) -> Path:
    return data_root / f"{_PREFIX}{image_id.removeprefix('sha256:')}.tar"


async def _chunks(file: Path) -> AsyncIterator[bytes]:
    async with await trio.open_file(file, "rb") as archive:
        while chunk := await archive.read(CHUNK_BYTES):
            yield chunk
