"""Reads the output of `docker compose config --format json`, the *model*."""

import hashlib
import ipaddress
import json
import posixpath
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import suppress
from typing import Any

_GO_ESCAPES = {ord(character): f"\\u{ord(character):04x}" for character in "<>&\u2028\u2029"}
_PLACE_OPTIONS = ("type", "o", "device")
"""The options that say where a local volume has its files."""
_API_SOCKET: dict[str, object] = {"/var/run/docker.sock": {"Source": "/var/run/docker.sock"}}


def services(model: Mapping[str, Any], hashes: Mapping[str, str]) -> dict[str, Any]:
    """Return what the engine needs to know of each service (`WantedService`)."""
    providers = {name for name, service in model["services"].items() if "provider" in service}
    built = _built_images(model)
    volumes = model.get("volumes", {})

    def gets_settings_at_up(service: Mapping[str, Any]) -> bool:
        """Compose's command `config` does not hash those."""
        return bool(
            service.get("use_api_socket")
            or service.get("volumes_from")
            or providers.intersection(service.get("depends_on", ()))
        )

    return {
        name: {
            "Hash": "" if gets_settings_at_up(service) else hashes.get(name, ""),
            "Image": image_of(model, name),
            "Replicas": 0 if name in providers else _replicas(service),
            "MountedImages": _mounted_images(service),
            "HookImages": [hook.get("image") or image_of(model, name) for hook in service.get("pre_start", ())],
            "HasHooks": any(service.get(kind) for kind in ("pre_start", "post_start", "pre_stop")),
            "Mounts": _mounts(service, volumes) | (_API_SOCKET if service.get("use_api_socket") else {}),
            "HelperMounts": [pair for helper in _helpers(model, name) for pair in _mounts(helper, volumes).items()],
            "Networks": list(service.get("networks") or ()),
            "DependsOn": {other: need.get("condition", "") for other, need in service.get("depends_on", {}).items()},
            "SharesWith": [
                *_namespace_owners(service).values(),
                *(source.partition(":")[0] for source in service.get("volumes_from", ())),
            ],
            "HasVolumesFrom": bool(service.get("volumes_from")),
            "RestartsWith": [other for other, need in service.get("depends_on", {}).items() if need.get("restart")],
            "Labels": {key: value for key, value in service.get("labels", {}).items() if key.startswith("ishmael.")},
            **_pulls(service, built),
        }
        for name, service in model["services"].items()
    }


def namespace_overrides(model: Mapping[str, Any], container_ids: Mapping[str, str]) -> dict[str, object]:
    """Return the settings by which services share namespaces, as `up` hashes them: with the owner's container.

    `container_ids` has the first container of each service. Source: `resolveSharedNamespaces` in Compose's
    pkg/compose/convergence.go.
    """
    overrides: dict[str, object] = {}
    for name, service in model["services"].items():
        owners = _namespace_owners(service).items()
        if settings := {key: f"container:{container_ids[owner]}" for key, owner in owners if owner in container_ids}:
            overrides[name] = settings
    return overrides


def pulled_or_built(model: Mapping[str, Any]) -> list[str]:
    """Return the services whose local image may have come from a registry, although they can be built."""
    both = ((name, service) for name, service in model["services"].items() if {"image", "build"} <= service.keys())
    return [name for name, service in both if service.get("pull_policy") not in ("build", "never")]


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


def network_settings(model: Mapping[str, Any]) -> dict[str, Any]:
    """Return the settings of each network that Compose manages (`WantedNetwork`), by its key."""
    return {
        key: {
            "Name": network["name"],
            "Driver": network.get("driver", ""),
            "Internal": network.get("internal", False),
            "EnableIpv6": network.get("enable_ipv6"),
            "Subnets": _subnets(network),
            "Options": network.get("driver_opts", {}),
        }
        for key, network in model.get("networks", {}).items()
        if not network.get("external")
    }


def _subnets(network: Mapping[str, Any]) -> list[str]:
    subnets = []
    for pool in network.get("ipam", {}).get("config", ()):
        with suppress(ValueError):  # A pool needs no subnet, and creating the network reports an invalid one.
            subnets.append(str(ipaddress.ip_network(pool.get("subnet", ""), strict=False)))
    return subnets


def copied_files(model: Mapping[str, Any], name: str, variable: Callable[[str], str]) -> dict[str, str]:
    """Return the SHA-256 of what Compose copies into a new container for `secrets` and `configs`, by their paths.

    `variable` returns the value of a variable. Source: Compose's pkg/compose/secrets.go.
    """
    contents = {
        path: variable(source["environment"]) if "environment" in source else _unescaped(source.get("content", ""))
        for path, source in _secrets_and_configs(model, name)
    }
    return {path: hashlib.sha256(content.encode()).hexdigest() for path, content in contents.items() if content}


def _secrets_and_configs(model: Mapping[str, Any], name: str) -> Iterator[tuple[str, Mapping[str, Any]]]:
    """Yield the path of each in a service's containers, with its definition."""
    for kind, folder in (("secrets", "/run/secrets"), ("configs", "/")):
        for use in model["services"][name].get(kind, ()):
            path = posixpath.join(folder, use.get("target") or use["source"])
            yield _unescaped(path), model.get(kind, {}).get(use["source"], {})


def bound_paths(model: Mapping[str, Any], name: str) -> list[str]:
    """Return all paths of the host that a service binds, including its secrets and configs."""
    mounts: dict[str, Any] = _mounts(model["services"][name], model.get("volumes", {}))
    files = (_unescaped(source.get("file", "")) for _, source in _secrets_and_configs(model, name))
    return [path for path in (*(mount["Source"] for mount in mounts.values()), *files) if path.startswith("/")]


def service_files(model: Mapping[str, Any]) -> Iterator[str]:
    """Yield the paths that `env_file` and `label_file` name in a model of `Compose.model_with_env_files`."""
    for service in model.get("services", {}).values():
        for entries in (service.get("env_file") or [], service.get("label_file") or []):
            for entry in [entries] if isinstance(entries, str) else entries:
                yield _unescaped(entry if isinstance(entry, str) else entry["path"])


def external_names(model: Mapping[str, Any], kind: str) -> list[str]:
    """Return the names of the `networks` or `volumes` that Compose expects to exist."""
    return [_unescaped(settings["name"]) for settings in model.get(kind, {}).values() if settings.get("external")]


def _helpers(model: Mapping[str, Any], name: str) -> list[Mapping[str, Any]]:
    """Return the hooks of a service that get containers of their own. The first service also gets the `jobs`."""
    jobs = model.get("jobs", {}).values() if name == min(model["services"]) else ()
    return [*model["services"][name].get("pre_start", ()), *jobs]


def _built_images(model: Mapping[str, Any]) -> set[str]:
    return {_short(image_of(model, name)) for name, service in model["services"].items() if "build" in service}


def image_of(model: Mapping[str, Any], name: str) -> str:
    return str(model["services"][name].get("image", f"{model['name']}-{name}"))


def _namespace_owners(service: Mapping[str, Any]) -> dict[str, str]:
    modes = ((key, service.get(key, "")) for key in ("network_mode", "ipc", "pid"))
    return {key: mode.removeprefix("service:") for key, mode in modes if mode.startswith("service:")}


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


def _mounts(service: Mapping[str, Any], volumes: Mapping[str, Any]) -> dict[str, object]:
    """Return the binds and the volumes by their paths (`WantedMount`). An anonymous volume has no source."""
    mounts: dict[str, object] = {}
    for mount in (mount for mount in service.get("volumes", ()) if mount.get("type") in ("bind", "volume")):
        volume = volumes.get(mount.get("source"), {}) if mount["type"] == "volume" else {}
        mounts[_unescaped(mount["target"])] = {
            "Source": _unescaped(volume.get("name", mount.get("source", ""))),
            "IsWritable": not mount.get("read_only"),
            "Driver": volume.get("driver", ""),
            "Options": {
                key: _unescaped(value) for key, value in volume.get("driver_opts", {}).items() if key in _PLACE_OPTIONS
            },
        }
    return mounts


def _replicas(service: Mapping[str, Any]) -> object:
    return service.get("scale", service.get("deploy", {}).get("replicas", 1))


def _unescaped(text: str) -> str:
    """Compose doubles each dollar sign, so that its output can be read as a Compose file again."""
    return text.replace("$$", "$")
