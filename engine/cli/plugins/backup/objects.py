"""Describes a project's containers, images, and external networks and volumes, and creates them on another engine."""

import json
import os
import subprocess
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import Any
from urllib.parse import quote

from engine.cli.plugins.backup.index import Container, Image
from engine.cli.plugins.client import Client, CommandError, NotFoundError
from engine.cli.plugins.projects import COMPOSE, containers_with

RESTORE_HEADER = "Ishmael-Restore"
_NETWORK_SETTINGS = "Driver IPAM EnableIPv4 EnableIPv6 Internal Attachable Options Labels".split()
_PREDEFINED_NETWORKS = {"bridge", "host", "none"}
_PLACEHOLDER_HASH = "restored"
_VOLUME_ID_LENGTH = 64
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


def is_anonymous(volume: str) -> bool:
    return len(volume) == _VOLUME_ID_LENGTH and not volume.strip("0123456789abcdef")


def describe_container(client: Client, container_id: str, saved: Collection[str]) -> Container:
    """Describe a container. `saved` has the volumes that are in the backup."""
    inspected = client.json("GET", f"/containers/{container_id}/json")
    labels = inspected["Config"]["Labels"]
    volumes = {mount["Destination"]: mount.get("Name", "") for mount in inspected["Mounts"]}
    return Container(
        name=inspected["Name"].removeprefix("/"),
        service=labels.get(f"{COMPOSE}service", ""),
        number=labels.get(f"{COMPOSE}container-number", "1"),
        image_id=inspected["Image"],
        anonymous={path: name for path, name in volumes.items() if is_anonymous(name) and name in saved},
        inspected=inspected,
    )


def describe_images(
    client: Client, containers: Sequence[Container], services: Mapping[str, Any], held: Collection[str]
) -> list[Image]:
    """Describe the images that run, each with the names from which its containers were created.

    Of two images with one name, that of the newer container gets it. Images that services only mount or need for
    their hooks, and those of services without a container, are taken by their present names. Such a service does not
    get one of the images that were rolled back, whose ids are in `held`.
    """
    wanted = [name for service in services.values() for name in (*service["MountedImages"], *service["HookImages"])]
    of_absent = (services[name]["Image"] for name in _without_containers(containers, services))
    wanted += (name for name in of_absent if id_of_image(client, name) not in held)
    ids = {name: id_of_image(client, name) for name in sorted(set(wanted))}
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
        images.append(Image(image_id=image_id, names=names, digest=_registry_digest(inspected), platform=platform))
    return images


def _without_containers(containers: Iterable[Container], services: Mapping[str, Any]) -> list[str]:
    """Return the services that `compose up` would create, such as a job whose container was pruned."""
    present = {container.service for container in containers}
    return [name for name, service in services.items() if service["Replicas"] and name not in present]


def _registry_digest(image: Mapping[str, Any]) -> str:
    """Return a digest by which an image was pulled, or "". One that was built or loaded has digests of no registry."""
    pulled = {_familiar(origin["Repository"]) for origin in image.get("Identity", {}).get("Pull", ())}
    return next((name for name in image["RepoDigests"] if name.partition("@")[0] in pulled), "")


def _familiar(repository: str) -> str:
    return repository.removeprefix("docker.io/library/").removeprefix("docker.io/")


def differences(
    containers: Sequence[Container], services: Mapping[str, Any], images: Mapping[str, str], held: Collection[str]
) -> Iterator[str]:
    """Yield a sentence for each container that `compose up` would replace or create.

    `images` has the id of each name, or "". `held` has the ids of the images that were rolled back.
    """
    running = {container.inspected["Config"]["Image"] for container in containers}
    for name in _without_containers(containers, services):
        if (image := services[name]["Image"]) in running:
            continue
        if images[image] in held:
            remedy = "Name its former version in the Compose file"
            yield f"{name} had no container, and its image {image} was rolled back, so the backup lacks it. {remedy}."
        elif images[image]:
            yield f"{name} had no container, so the backup has the image that was named {image} at that time."
        else:
            yield f"{name} had neither a container nor its image {image}. Pull or build that after a restore."
    for container in containers:
        config = container.inspected["Config"]
        ran = f"{container.name} ran {config['Image']} ({container.image_id[:19]})"
        if (service := services.get(container.service)) is None:
            yield f"{ran}, but its service is not in the Compose file or its active profiles."
        elif service["Hash"] not in ("", config["Labels"].get(f"{COMPOSE}config-hash")):
            yield f"{ran}, and the Compose file has other settings for it, with the image {service['Image']}."
        elif images[service["Image"]] != container.image_id:
            yield f"{ran}, although that name had moved to another image."


def describe_networks(client: Client, project: str, names: Iterable[str]) -> dict[str, dict[str, Any]]:
    """Return the settings of those of the networks that neither Compose nor the engine would create for a project."""
    networks = (find(client, "networks", name) for name in sorted(set(names) - _PREDEFINED_NETWORKS))
    return {
        network["Name"]: {key: network[key] for key in _NETWORK_SETTINGS if key in network}
        for network in networks
        if network and not _belongs_to(project, network)
    }


def with_fixed_subnets(networks: Mapping[str, Mapping[str, Any]], containers: Iterable[Container]) -> list[str]:
    """Return the networks that are no bridges, or on which one of the containers has a fixed address."""
    attachments = (pair for found in containers for pair in found.inspected["NetworkSettings"]["Networks"].items())
    with_addresses = {name for name, attachment in attachments if any((attachment.get("IPAMConfig") or {}).values())}
    return [name for name, network in networks.items() if network["Driver"] != "bridge" or name in with_addresses]


def describe_external_volumes(client: Client, project: str, names: Iterable[str]) -> dict[str, dict[str, Any]]:
    """Return the settings of those of the volumes that Compose would not create for a project."""
    volumes = (find(client, "volumes", name) for name in sorted(set(names)) if not is_anonymous(name))
    return {volume["Name"]: settings_of(volume) for volume in volumes if volume and not _belongs_to(project, volume)}


def has_own_files(volume: Mapping[str, Any]) -> bool:
    return volume["Driver"] == "local" and not (volume["Options"] or {}).get("device")


def bound_folder(options: Mapping[str, str] | None) -> str:
    """Return the folder that a local volume with these options binds, or ""."""
    is_bind = options and not {"bind", "rbind"}.isdisjoint(options.get("o", "").split(","))
    return options.get("device", "") if options and is_bind else ""


def settings_of(volume: Mapping[str, Any]) -> dict[str, Any]:
    """Return the body of a request that creates a volume like this one."""
    return {"Driver": volume["Driver"], "DriverOpts": volume["Options"], "Labels": volume["Labels"]}


def _belongs_to(project: str, inspected: Mapping[str, Any]) -> bool:
    return bool((inspected["Labels"] or {}).get(f"{COMPOSE}project") == project)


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
        raise CommandError(f"Neither the backup nor the registry has given the image {image.image_id}.")
    for name in image.names:
        if "@" not in name and not id_of_image(client, name):
            client.json("POST", f"/images/{image.image_id}/tag", {"repo": name})


def _empty_image(client: Client) -> str:
    """Import an image without files or a name, and return its id."""
    with client.request("POST", "/images/create", {"fromSrc": "-"}, [bytes(_EMPTY_ARCHIVE_BYTES)]) as response:
        last = json.loads(response.read().splitlines()[-1])
    if "error" in last:
        raise CommandError(f"An empty image cannot be imported: {last['error']}")
    return str(last["status"])


def written_by_others(client: Client, project: str) -> list[str]:
    """Return the real paths of the binds and volumes that containers outside a project can write."""
    rows = client.json("GET", "/containers/json", {"all": True})
    mounts = (mount for row in rows if row["Labels"].get(f"{COMPOSE}project") != project for mount in row["Mounts"])
    return [os.path.realpath(mount["Source"]) for mount in mounts if mount.get("RW") and mount.get("Source")]


def services_with_placeholders(client: Client, project: str) -> set[str]:
    labels = (row["Labels"] for row in containers_with(client, f"{COMPOSE}project={project}"))
    return {found[f"{COMPOSE}service"] for found in labels if found.get(f"{COMPOSE}config-hash") == _PLACEHOLDER_HASH}


def create_placeholder(
    client: Client, project: str, container: Container, volumes: Mapping[str, str], key: str
) -> None:
    """Create a container that cannot run. `compose up` replaces it, and passes its anonymous volumes on."""
    labels = {
        "project": project,
        "service": container.service,
        "container-number": container.number,
        "oneoff": "False",
        "config-hash": _PLACEHOLDER_HASH,
    }
    mounts = [
        {"Type": "volume", "Source": name, "Target": path, "VolumeOptions": {"NoCopy": True}}
        for path, name in volumes.items()
    ]
    body = {
        "Image": id_of_image(client, container.image_id) or _empty_image(client),
        "Entrypoint": ["/dev/null/restored: run `docker compose up`"],
        "Labels": {COMPOSE + label: value for label, value in labels.items()},
        "HostConfig": {"NetworkMode": "none", "Mounts": mounts},
    }
    headers = {"Content-Type": "application/json", RESTORE_HEADER: key}
    with client.request("POST", "/containers/create", {"name": container.name}, [json.dumps(body).encode()], headers):
        pass
