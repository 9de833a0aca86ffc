"""Upcasters: pure functions that convert the fields of an old event to those of its next version.

An entry `("container.started", 1): f` converts the dict of version 1 to that of version 2. The codec applies as many as
it needs. An entry stays as long as logs with that version may exist, and has a stored sample under
tests/unit/eventlog/samples.
"""

from collections.abc import Callable, Mapping
from typing import Any

import msgspec

from engine.aggregates.image.indexed import ImageIndexed
from engine.aggregates.image.legacy import LegacyRecords
from engine.aggregates.values.image.descriptor import Descriptor
from engine.aggregates.values.image.platform import Platform
from engine.aggregates.values.image.target import image_alone

Upcaster = Callable[[dict[str, Any]], dict[str, Any]]
Upcasters = Mapping[tuple[str, int], Upcaster]


def _step_done_1(event: dict[str, Any]) -> dict[str, Any]:
    """In version 1, only a step with `--no-cache` had a `run`, and only an imported one had a time."""
    step = event["step"]
    flags = {"ignores_cache": bool(step.get("run")), "is_imported": bool(step.get("made_at"))}
    return event | {"step": step | flags | {"made_at": 0}}


def _step_done_2(event: dict[str, Any]) -> dict[str, Any]:
    """In version 2, a result may lack the layers below it. Without its run and its times, no build uses it."""
    return event | {"step": event["step"] | {"run": "", "made_at": 0, "not_before": 0}}


def _object_kept_1(event: dict[str, Any]) -> dict[str, Any]:
    """In version 1, a removed image had its names and indexes in the same form as the stream of an image had them."""
    removed = event["removed"]
    old = removed.get("image")
    if old is None:
        return event
    image_id, added = removed["key"], old["added"]
    config = msgspec.convert(added["config"], Descriptor)
    manifest = msgspec.convert(added["manifest"], Descriptor) if added.get("manifest") else None
    layers = [msgspec.convert(layer["blob"], Descriptor) for layer in added["layers"]]
    legacy = LegacyRecords.first(manifest, config, layers)
    for indexed in msgspec.convert(old.get("indexes", ()), list[ImageIndexed]):
        legacy = legacy.with_index(indexed, config, len(layers), msgspec.convert(added["platform"], Platform))

    def target_of(name: str, digest: str) -> object:
        return legacy.with_name(image_id, name, digest).names[name]

    fields = {
        "target": legacy.names.get(image_id, image_alone(image_id)),
        "tags": {name: target_of(name, index) for name, index in old.get("tags", {}).items()},
        "digests": {name: target_of(name, name.partition("@")[2]) for name in old.get("digests", ())},
        "documents": legacy.all_documents(),
    }
    return event | {"removed": removed | {"image": old | msgspec.to_builtins(fields)}}


def _without_config_secrets(event: dict[str, Any]) -> dict[str, Any]:
    """Change nothing: the older version has a container's arguments in the clear, which is still valid.

    The version was raised so that an older engine refuses the log. It would start a container without its arguments.
    """
    return event


UPCASTERS: Upcasters = {
    ("build.step_done", 1): _step_done_1,
    ("build.step_done", 2): _step_done_2,
    ("container.created", 1): _without_config_secrets,
    ("kept.added", 1): _object_kept_1,
    ("kept.added", 2): _without_config_secrets,
}
