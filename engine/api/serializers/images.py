"""Images in Docker's format: list entries, inspect, history.

Source: Engine API `ImageSummary`, `ImageInspect`, `HistoryResponseItem`; moby daemon/images (images.go,
image_inspect.go, image_history.go), router/image/image_routes.go for differences between versions.
"""

from collections import Counter
from collections.abc import Iterable, Sequence
from typing import Any

import msgspec

from engine.aggregates.image.image import ImageState
from engine.aggregates.values.container.config import ContainerConfig
from engine.aggregates.values.ids import ChainID
from engine.aggregates.values.image.manifest import ImageConfig, layer_history
from engine.aggregates.values.image.reference import parse
from engine.aggregates.values.image.signature import Signature
from engine.api.serializers.times import ZERO_TIME, rfc3339_nano
from engine.config.daemon import DaemonConfig
from engine.lib.clock import SECOND_NS
from engine.planning.image.sizes import stored_bytes
from engine.projections.images import Images, Names
from engine.version import ApiVersion

ONE_SIZE_SINCE = (1, 44)
"""Before this version, VirtualSize has the same value as Size, and old CLIs use it."""
_IMAGE_CONFIG_FIELDS = frozenset({
    "User", "ExposedPorts", "Env", "Entrypoint", "Cmd", "Volumes", "WorkingDir", "Labels", "StopSignal", "ArgsEscaped",
    "Healthcheck", "OnBuild", "Shell",
})  # fmt: skip
"""Docker shows only these, although a committed image has the whole configuration of its container."""


class ListFacts(msgspec.Struct, frozen=True, kw_only=True):
    """What an entry of the list shows besides the image.

    Attributes:
        containers: How many use it; -1 if that was not requested.
        shared: How many images have each layer; None if sizes were not requested.
    """

    containers: int = -1
    shared: Counter[ChainID] | None = None


def familiar(references: Iterable[str]) -> list[str]:
    return sorted(parse(reference).familiar for reference in references)


def summary(state: ImageState, names: Names, facts: ListFacts, version: ApiVersion) -> dict[str, Any]:
    """Return an entry of `GET /images/json`."""
    tags = familiar(names.tags)
    digests = [parse(name).familiar for name in names.digests]
    if version < (1, 43) and not tags and not digests:
        tags = ["<none>:<none>"]
        digests = ["<none>@<none>"]
    document: dict[str, Any] = {
        "Containers": facts.containers if version >= (1, 51) else -1,
        "Created": state.created_at // SECOND_NS,
        "Id": state.image_id,
        "Labels": dict(state.labels) or None,
        "ParentId": state.parent,
        "RepoDigests": digests,
        "RepoTags": tags,
        "SharedSize": shared_size(state, facts.shared),
        "Size": stored_bytes(state),
    }
    if version < ONE_SIZE_SINCE:
        document["VirtualSize"] = document["Size"]
    return document


def shared_size(state: ImageState, shared: Counter[ChainID] | None) -> int:
    """Return the bytes of the layers that other images share, with their blobs; -1 if not requested."""
    if shared is None:
        return -1
    layers = tuple(layer for layer in state.layers if shared[layer.chain_id] > 1)
    return stored_bytes(msgspec.structs.replace(state, layers=layers, config=None, compressed={}))


def inspect(
    state: ImageState, names: Names, config: ImageConfig, daemon: DaemonConfig, version: ApiVersion
) -> dict[str, Any]:
    """Return `GET /images/{name}/json`."""
    comment = config.history[-1].comment if config.history else ""
    document: dict[str, Any] = {
        "Id": state.image_id,
        "RepoTags": familiar(names.tags),
        "RepoDigests": [parse(name).familiar for name in names.digests],
        "Created": config.created or (ZERO_TIME if version < (1, 44) else ""),
        "Config": container_config(config.config, version),
        "Architecture": config.architecture,
        "Os": config.os,
        "Size": state.size,
        "GraphDriver": graph_driver(state, daemon),
        "RootFS": {"Type": "layers", "Layers": list(config.diff_ids)},
        "Metadata": {"LastTagTime": rfc3339_nano(state.tagged_at)},
    }
    if config.variant:
        document["Variant"] = config.variant
    if config.os_version:
        document["OsVersion"] = config.os_version
    optional = {
        "Parent": state.parent,
        "Comment": comment,
        "DockerVersion": config.docker_version,
        "Author": config.author,
    }
    document |= optional if version < (1, 52) else {key: value for key, value in optional.items() if value}
    if not document["Created"]:
        del document["Created"]
    if version < ONE_SIZE_SINCE:
        document["VirtualSize"] = state.size
    if version < (1, 45):
        document["Container"] = ""
        document["ContainerConfig"] = container_config(ContainerConfig(), (1, 44))
        del document["ContainerConfig"]["OnBuild"]  # moby adds the empty field only to `Config`.
    return document


def identity(state: ImageState, repositories: Iterable[str]) -> dict[str, Any]:
    """Return the field `Identity`, or no field for an image of unknown origin."""
    origins = {
        "Signature": [_signature(signature) for signature in state.signatures],
        "Pull": [{"Repository": repository} for repository in repositories],
        "Build": [{"Ref": build, "CreatedAt": rfc3339_nano(at)} for build, at in sorted(state.builds)],
    }
    known_origins = {kind: entries for kind, entries in origins.items() if entries}
    return {"Identity": known_origins} if known_origins else {}


def _signature(signature: Signature) -> dict[str, Any]:
    """Return Moby's SignatureIdentity. It has no field for a key, so that is only in `Name`."""
    signer = signature.signer
    document: dict[str, Any] = {"Name": f"Key {signer.key_id}" if signer.key_id else f"Keyless {signer.identity}"}
    if signature.signed_name:
        document["DockerReference"] = signature.signed_name
    if signer.identity:
        document["Signer"] = {
            "CertificateIssuer": signer.authority,
            "SubjectAlternativeName": signer.identity,
            "Issuer": signer.issuer,
        }
    return document | {"SignatureType": signature.format}


def graph_driver(state: ImageState, daemon: DaemonConfig) -> dict[str, Any]:
    """Return the paths of the layers as overlay2 reports them: the topmost as upper, the others as lowers."""
    if daemon.storage_driver == "vfs":
        return {"Name": "vfs", "Data": None}
    paths = [f"{daemon.data_root}/layers/{chain_id.partition(':')[2]}/diff" for chain_id in reversed(state.chain)]
    data = {"UpperDir": paths[0]} if paths else {}
    if len(paths) > 1:
        data["LowerDir"] = ":".join(paths[1:])
    return {"Name": "overlay2", "Data": data or None}


def container_config(config: ContainerConfig, version: ApiVersion) -> dict[str, Any]:
    """Return the configuration that containers inherit.

    Before 1.52 it includes empty fields, and before 1.50 all fields of a container's configuration.
    """
    document: dict[str, Any] = {}
    if version < (1, 52):
        document |= {"User": "", "Env": None, "Cmd": None, "Volumes": None, "WorkingDir": "", "Entrypoint": None}
        document |= {"OnBuild": None, "Labels": None}
    if version < (1, 50):
        flags = ("AttachStdin", "AttachStdout", "AttachStderr", "Tty", "OpenStdin", "StdinOnce")
        document |= {"Hostname": "", "Domainname": "", "Image": "", **dict.fromkeys(flags, False)}
    fields: dict[str, Any] = msgspec.to_builtins(config)
    return document | {name: value for name, value in fields.items() if value and name in _IMAGE_CONFIG_FIELDS}


def history(lineage: Sequence[tuple[ImageState, ImageConfig]], images: Images) -> list[dict[str, Any]]:
    """`GET /images/{name}/history`, newest step first.

    Args:
        lineage: The image, then its parents. The last step of each has its id and tags.
        images: Has the tags.
    """
    state, config = lineage[0]
    sizes = {layer.diff_id: layer.size for layer in state.layers}
    steps: list[dict[str, Any]] = [
        {
            "Comment": step.comment,
            "Created": ImageConfig(architecture="", os="", created=step.created).created_at // SECOND_NS,
            "CreatedBy": step.created_by,
            "Id": "<missing>",
            "Size": sizes.get(diff_id, 0) if diff_id is not None else 0,
            "Tags": None,
        }
        for step, diff_id in reversed(layer_history(config))
    ]
    for image, its_config in reversed(lineage):
        if 0 < (count := len(layer_history(its_config))) <= len(steps):
            steps[-count] |= {"Id": image.image_id, "Tags": familiar(images.names_of(image.image_id).tags) or None}
    return steps
