"""Reads the output of `docker compose config --format json`, the *model*, for `docker upgrade`."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Collection, Mapping
from typing import Any

_GO_ESCAPES = {ord(character): f"\\u{ord(character):04x}" for character in "<>&\u2028\u2029"}


def services(model: Mapping[str, Any], hashes: Mapping[str, str]) -> dict[str, object]:
    """Return what the engine needs to know of each service (`WantedService`)."""
    providers = {name for name, service in model["services"].items() if "provider" in service}
    built = _built_images(model)

    def gets_settings_at_up(service: Mapping[str, Any]) -> bool:
        """Compose's command `config` does not hash those."""
        return bool(service.get("use_api_socket") or providers.intersection(service.get("depends_on", ())))

    return {
        name: {
            "Hash": "" if gets_settings_at_up(service) else hashes.get(name, ""),
            "Image": service.get("image", ""),
            "MountedImages": _mounted_images(service),
            "Mounts": _mounts(service, model.get("volumes", {})),
            "DependsOn": list(service.get("depends_on", ())),
            "Labels": {key: value for key, value in service.get("labels", {}).items() if key.startswith("ishmael.")},
            **_pulls(service, built),
            "HasContainers": name not in providers and _replicas(service) != 0,
        }
        for name, service in model["services"].items()
    }


def services_to_pull(model: Mapping[str, Any]) -> list[str]:
    """Return all services but those that run an image which another one builds. `--ignore-buildable` misses them."""
    built = _built_images(model)
    services = model["services"].items()
    return [name for name, service in services if "build" in service or _short(service.get("image", "")) not in built]


def network_hashes(model: Mapping[str, Any]) -> dict[str, str]:
    """Return the hashes by which Compose notices that a network has changed. None of its commands prints them.

    Source: `NetworkHash` in Compose's pkg/compose/hash.go, which hashes the JSON that Go writes for the network.
    """
    hashes = {}
    for key, network in model.get("networks", {}).items():
        if not network.get("external"):
            text = json.dumps(network, separators=(",", ":"), ensure_ascii=False).translate(_GO_ESCAPES)
            hashes[key] = hashlib.sha256(_unescaped(text).encode()).hexdigest()
    return hashes


def _built_images(model: Mapping[str, Any]) -> set[str]:
    builders = ((name, service) for name, service in model["services"].items() if "build" in service)
    return {_short(service.get("image", f"{model['name']}-{name}")) for name, service in builders}


def _short(image: str) -> str:
    return image.removesuffix(":latest")


def _pulls(service: Mapping[str, Any], built: Collection[str]) -> dict[str, list[str]]:
    """Return the images that `pull` always pulls for a service, and those that are pulled only if they are missing.

    Source: `shouldPullImage` in Compose's pkg/compose/pull.go.
    """
    policy = service.get("pull_policy", "")
    own = (service.get("image"), *(hook.get("image") for hook in service.get("pre_start", ())))
    images = [image for image in own if image and policy != "never" and _short(image) not in built]
    is_lazy = policy in ("missing", "if_not_present", "build")
    refreshed = [image for image in images if not is_lazy or ":" not in _short(image).rpartition("/")[2]]
    required = (*images, *(image for image in _mounted_images(service) if _short(image) not in built))
    return {"Refreshed": refreshed, "Required": [image for image in required if image not in refreshed]}


def _mounted_images(service: Mapping[str, Any]) -> list[str]:
    return [mount["source"] for mount in service.get("volumes", ()) if mount.get("type") == "image"]


def _mounts(service: Mapping[str, Any], volumes: Mapping[str, Any]) -> dict[str, str]:
    """Return the sources of the binds and named volumes. An anonymous volume is taken over from the old container."""
    sources = {}
    for mount in service.get("volumes", ()):
        if mount.get("type") == "bind":
            sources[mount["target"]] = mount["source"]
        elif mount.get("type") == "volume" and mount.get("source") in volumes:
            sources[mount["target"]] = volumes[mount["source"]]["name"]
    return {_unescaped(path): _unescaped(source) for path, source in sources.items()}


def _replicas(service: Mapping[str, Any]) -> object:
    return service.get("scale", service.get("deploy", {}).get("replicas"))


def _unescaped(text: str) -> str:
    """Compose doubles each dollar sign, so that its output can be read as a Compose file again."""
    return text.replace("$$", "$")
