"""Describes a project's containers, images, networks and volumes, and gets the images on another engine."""

import json
import os
import subprocess
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Any
from urllib.parse import quote

from engine.cli.plugins.backup.index import Container, Image, SavedVolume
from engine.cli.plugins.client import Client, CommandError, NotFoundError
from engine.cli.plugins.projects import COMPOSE
from engine.formats.project.inventory import is_anonymous

_NETWORK_SETTINGS = "Driver IPAM EnableIPv4 EnableIPv6 Internal Attachable Options Labels".split()
_PREDEFINED_NETWORKS = {"bridge", "host", "none"}
_EMPTY_ARCHIVE_BYTES = 1024


def find(client: Client, kind: str, name: str) -> Any:
    """Return an object of a kind such as `volumes`, or None."""
    try:
        return client.json(
            "GET", f"/{kind}/{quote(name, safe='')}{'/json' if kind in ('images', 'containers') else ''}"
        )
    except NotFoundError:
        return None


def id_of_image(client: Client, name: str) -> str:
    return str((find(client, "images", name) or {}).get("Id", ""))


def labels_of_image(client: Client, name: str) -> Mapping[str, str]:
    return (find(client, "images", name) or {}).get("Config", {}).get("Labels") or {}


def describe_container(client: Client, container_id: str, saved: dict[str, Any], volumes: Collection[str]) -> Container:
    """Describe a container. `saved` is from the engine's plan, and `volumes` are those in the backup."""
    inspected = client.json("GET", f"/containers/{container_id}/json")
    labels = inspected["Config"]["Labels"]
    mounted = {mount["Destination"]: mount.get("Name", "") for mount in inspected["Mounts"]}
    return Container(
        name=inspected["Name"].removeprefix("/"),
        service=labels.get(f"{COMPOSE}service", "") if f"{COMPOSE}config-hash" in labels else "",
        image_id=inspected["Image"],
        anonymous={path: name for path, name in mounted.items() if is_anonymous(name) and name in volumes},
        inspected=inspected,
        saved=saved,
    )


def describe_images(client: Client, containers: Sequence[Container], further: Mapping[str, str]) -> list[Image]:
    """Describe the images that run, each with the names from which its containers were created.

    Of two images with one name, that of the newer container gets it. `further` has more ids, by their names.
    """
    mounts = (mount for found in containers for mount in found.inspected["HostConfig"].get("Mounts") or ())
    ids = {**further, **{m["Source"]: id_of_image(client, m["Source"]) for m in mounts if m["Type"] == "image"}}
    for container in sorted(containers, key=lambda container: container.inspected["Created"]):
        ids[container.inspected["Config"]["Image"]] = container.image_id
    images = []
    for image_id in sorted({*filter(None, ids.values()), *(container.image_id for container in containers)}):
        inspected = client.json("GET", f"/images/{image_id}/json")
        names = [
            name
            for name in ids
            if ids[name] == image_id and not image_id.removeprefix("sha256:").startswith(name.removeprefix("sha256:"))
        ]
        platform = "/".join(filter(None, (inspected["Os"], inspected["Architecture"], inspected.get("Variant"))))
        images.append(
            Image(image_id=image_id, names=names, digest=_registry_digest(inspected, names), platform=platform)
        )
    return images


def _registry_digest(image: Mapping[str, Any], names: Sequence[str]) -> str:
    """Return a digest by which an image was pulled, or "". One that was built or loaded has digests of no registry.

    The repository of one of the `names` is preferred, because another project's may need another login, or disappear.
    """
    pulled = {_familiar(origin["Repository"]) for origin in image.get("Identity", {}).get("Pull", ())}
    digests = [digest for digest in image["RepoDigests"] if digest.partition("@")[0] in pulled]
    own = {_repository_of(name) for name in names}
    return min(digests, key=lambda digest: digest.partition("@")[0] not in own, default="")


def _repository_of(name: str) -> str:
    """Return `registry:5000/wiki` for `registry:5000/wiki:1.2`, also with a digest."""
    folder, slash, last = name.partition("@")[0].rpartition("/")
    return _familiar(folder + slash + last.partition(":")[0])


def _familiar(repository: str) -> str:
    return repository.removeprefix("docker.io/library/").removeprefix("docker.io/")


def describe_networks(client: Client, names: Iterable[str]) -> dict[str, dict[str, Any]]:
    """Return the settings of those of the networks that exist, and that the engine does not create by itself."""
    networks = filter(None, (find(client, "networks", name) for name in sorted(set(names) - _PREDEFINED_NETWORKS)))
    return {network["Name"]: {key: network[key] for key in _NETWORK_SETTINGS if key in network} for network in networks}


def describe_saved_volume(volume: Mapping[str, Any]) -> SavedVolume:
    return SavedVolume(path=os.path.realpath(volume["Mountpoint"]), settings=_settings_of(volume))


def describe_volumes(client: Client, names: Iterable[str]) -> dict[str, dict[str, Any]]:
    """Return the settings of those of the volumes that exist and have a name."""
    volumes = (find(client, "volumes", name) for name in sorted(set(names)) if not is_anonymous(name))
    return {volume["Name"]: _settings_of(volume) for volume in volumes if volume}


def has_own_files(volume: Mapping[str, Any]) -> bool:
    return volume["Driver"] == "local" and not (volume["Options"] or {}).get("device")


def bound_folder(options: Mapping[str, str] | None) -> str:
    """Return the folder that a local volume with these options binds, or ""."""
    is_bind = options and not {"bind", "rbind"}.isdisjoint(options.get("o", "").split(","))
    return options.get("device", "") if options and is_bind else ""


def _settings_of(volume: Mapping[str, Any]) -> dict[str, Any]:
    """Return the body of a request that creates a volume like this one."""
    return {"Driver": volume["Driver"], "DriverOpts": volume["Options"], "Labels": volume["Labels"]}


def pull(client: Client, image: Image) -> bool:
    """Pull an image by its digests, which moves no tag. Return whether the project can use the image now.

    A copy that was loaded is good enough, unless the project names the image by a digest.
    """
    for digest in dict.fromkeys(name for name in (image.digest, *image.names) if "@" in name):
        if id_of_image(client, digest) != image.image_id:
            command = [*client.docker, "pull", "--quiet", f"--platform={image.platform}", "--", digest]
            has_failed = subprocess.run(command, stdout=subprocess.DEVNULL, check=False).returncode
            if has_failed and (digest in image.names or not id_of_image(client, image.image_id)):
                return False
    return True


def name_image(client: Client, image: Image) -> None:
    """Give an image its names, unless they are taken. Raises CommandError if it is missing."""
    if not id_of_image(client, image.image_id):
        raise CommandError(
            f"The image {image.image_id} could neither be loaded from the backup nor pulled from its registry."
        )
    for name in image.names:
        if "@" not in name and not id_of_image(client, name):
            client.json("POST", f"/images/{image.image_id}/tag", {"repo": name})


def empty_image(client: Client) -> str:
    """Import an image without files or a name, and return its id."""
    with client.request("POST", "/images/create", {"fromSrc": "-"}, [bytes(_EMPTY_ARCHIVE_BYTES)]) as response:
        last = json.loads(response.read().splitlines()[-1])
    if "error" in last:
        raise CommandError(f"An empty image cannot be imported: {last['error']}")
    return str(last["status"])


def written_by(rows: Iterable[Any]) -> list[str]:
    """Return the real paths of the binds and volumes that the containers of a list can write."""
    mounts = (mount for row in rows for mount in row["Mounts"])
    return [os.path.realpath(mount["Source"]) for mount in mounts if mount.get("RW") and mount.get("Source")]
