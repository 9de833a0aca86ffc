"""The result of a frontend on the wire: references to graphs, with the images' configurations as metadata.

A result passes through the client before it is exported, and may come from any frontend, so it is checked when it is
read. Source: moby/buildkit exporter/containerimage/exptypes.
"""

from collections.abc import Callable, Sequence
from typing import Annotated

import msgspec

from engine.aggregates.values import bounded_json
from engine.builder.documents.manifests import platform_json
from engine.builder.documents.outputs import epoch_of, invalid
from engine.formats.dockerfile.image import PATH
from engine.formats.dockerfile.interface import BuiltImage, Outcome
from engine.formats.dockerfile.platforms import format_platform, normalized, parse
from engine.formats.llb.graph import Graph
from engine.formats.llb.operations import Platform
from engine.lib.errors import Rejected
from engine.lib.rpc.messages import sorted_dict
from engine.lib.rpc.proto import buildkit_pb2 as pb

CONFIG, BASE_CONFIG, EPOCH = "containerimage.config", "containerimage.base.config", "source.date.epoch"
PLATFORMS = "refs.platforms"


class _Platform(msgspec.Struct, frozen=True, rename={"os_version": "os.version", "os_features": "os.features"}):
    architecture: str = ""
    os: str = ""
    variant: str = ""
    os_version: str = ""
    os_features: tuple[str, ...] = ()


class _Named(msgspec.Struct, frozen=True, rename={"id": "ID", "platform": "Platform"}):
    id: Annotated[str, msgspec.Meta(min_length=1, max_length=200)]
    platform: _Platform


class _Platforms(msgspec.Struct, frozen=True, rename="pascal"):
    platforms: Annotated[tuple[_Named, ...], msgspec.Meta(min_length=1, max_length=100)]


def result_of(outcome: Outcome, refer: Callable[[Graph], pb.Ref]) -> pb.Result:
    """Convert the outcome of the Dockerfile frontend, with the references that `refer` gives its graphs."""
    metadata = dict(outcome.metadata)
    for image in outcome.images:
        suffix = f"/{image.id}" if outcome.multi_platform else ""
        epoch = b"" if image.epoch_s is None else b"%d" % image.epoch_s
        fields = {CONFIG: image.config, BASE_CONFIG: image.base_config, EPOCH: epoch}
        metadata |= {name + suffix: value for name, value in fields.items() if value}
    if outcome.images:
        platforms = [{"ID": image.id, "Platform": platform_json(image.platform)} for image in outcome.images]
        metadata[PLATFORMS] = msgspec.json.encode({"Platforms": platforms})
    refs = {image.id: refer(image.graph) for image in outcome.images}
    if outcome.multi_platform:
        return pb.Result(refs=pb.RefMap(refs=refs), metadata=metadata)
    return pb.Result(ref=next(iter(refs.values()), None), metadata=metadata)


def images_of(result: pb.Result, graph_of: Callable[[str], Graph], host: Platform) -> tuple[BuiltImage, ...]:
    """Return at least one image, with the graphs that `graph_of` finds. Raises Rejected(INVALID)."""
    refs = refs_of(result)
    platforms = _platforms(result, host)
    is_by_platform = result.HasField("refs")
    if not is_by_platform and len(platforms) > 1:
        raise invalid("cannot export multiple platforms without multi-platform enabled")
    images = []
    for name, platform in platforms.items():
        ref = refs.get(name if is_by_platform else "")
        if ref is None:
            raise invalid(f"failed to find ref for ID {name}")
        config, base, epoch = (
            result.metadata.get(f"{key}/{name}") or result.metadata.get(key, b"")
            for key in (CONFIG, BASE_CONFIG, EPOCH)
        )
        default_config = {**platform_json(platform), "config": {"WorkingDir": "/", "Env": [f"PATH={PATH}"]}}
        image = BuiltImage(
            id=name,
            platform=platform,
            graph=graph_of(ref),
            config=config or msgspec.json.encode(default_config),
            base_config=base,
            epoch_s=epoch_of(epoch.decode(errors="replace")),
        )
        images.append(image)
    return tuple(images)


def platform_warning(requested: str, built: Sequence[Platform], host: Platform, *, is_by_platform: bool) -> str:
    """Say how the platforms of a result differ from the requested ones; "" if they do not.

    Source: moby/buildkit exporter/verifier.

    Args:
        requested: The option `platform`; "" for the host's.
        built: The platforms of the result.
        host: The engine's platform.
        is_by_platform: The result has a reference for each platform.
    """
    try:
        platforms = [parse(text, host) for text in requested.split(",")] if requested else [host]
    except Rejected as error:
        return f"Invalid platform result requested: {error.message}"
    if not any(platform.os_version for platform in platforms):
        built = [msgspec.structs.replace(platform, os_version="") for platform in built]
    expected, actual = (
        sorted(format_platform(normalized(platform)) for platform in group) for group in (platforms, built)
    )
    if len(set(expected)) < len(expected):
        return f'Duplicate platform result requested "{requested}"'
    if expected == actual:
        return ""
    if len(expected) == len(actual) == 1:
        return f'Requested platform "{expected[0]}" does not match result platform "{actual[0]}"'
    if not is_by_platform:
        return "Multiple platforms requested but result is not multi-platform"
    return f"Requested platforms {','.join(expected)} do not match result platforms {','.join(actual)}"


def refs_of(result: pb.Result) -> dict[str, str]:
    """Return references by the names of their platforms; "" for a single one."""
    if result.HasField("refs"):
        return {name: ref.id for name, ref in sorted_dict(result.refs.refs).items()}
    return {"": result.ref.id if result.HasField("ref") else result.plain_ref}


def texts_of(result: pb.Result, prefix: str) -> dict[str, str]:
    """Return the metadata whose names have a prefix."""
    metadata = sorted_dict(result.metadata)
    return {name: value.decode(errors="replace") for name, value in metadata.items() if name.startswith(prefix)}


def _platforms(result: pb.Result, host: Platform) -> dict[str, Platform]:
    try:
        if PLATFORMS in result.metadata:
            named = bounded_json.decode_as(result.metadata[PLATFORMS], _Platforms).platforms
            return {entry.id: Platform(**msgspec.structs.asdict(entry.platform)) for entry in named}
        configured = bounded_json.decode_as(result.metadata.get(CONFIG) or b"{}", _Platform)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        raise invalid(f"failed to parse the platforms of the result: {error}") from error
    if result.HasField("refs"):
        raise invalid("unable to export multiple refs, missing platforms mapping")
    platform = normalized(
        Platform(**msgspec.structs.asdict(configured)) if configured.os and configured.architecture else host
    )
    return {format_platform(platform): platform}
