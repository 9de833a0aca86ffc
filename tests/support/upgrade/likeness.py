"""Compares the containers that `docker upgrade --all` has created with those of `compose up`."""

import json
import re
from collections.abc import Iterator, Mapping
from typing import Any

_ID = re.compile(r"(?<!sha256:)\b[0-9a-f]{64}\b")
_OF_COMPOSE_ALONE = "com.docker.compose.replace"
"""Tells an attached `compose up` that it has replaced a container itself."""
_HASH = "com.docker.compose.config-hash"
_ENDPOINT_SETTINGS = ("Aliases", "Links", "IPAMConfig", "DriverOpts", "GwPriority")


def settings_of(containers: Mapping[str, Any]) -> dict[str, Any]:
    """Return the settings of inspected containers by `NAME FIELD`, without ids and times."""
    names = {container["Id"]: name for name, container in containers.items()}
    settings = {f"{name} {field}": value for name in containers for field, value in _fields(containers[name])}
    text = _ID.sub(lambda found: names.get(found[0], "anonymous"), json.dumps(settings))
    for container_id, name in names.items():
        text = text.replace(container_id[:12], name)
    return json.loads(text)


def _fields(container: Any) -> Iterator[tuple[str, Any]]:
    config, host = dict(container["Config"]), dict(container["HostConfig"])
    labels = config.pop("Labels")
    # Compose hashes the ids of the containers whose namespaces or volumes a service uses.
    shares = host["VolumesFrom"] or any(
        host[mode].startswith("container:") for mode in ("NetworkMode", "IpcMode", "PidMode")
    )
    left_out = (_OF_COMPOSE_ALONE, _HASH) if shares else (_OF_COMPOSE_ALONE,)
    labels = {name: sorted(value.split(",")) for name, value in labels.items() if name not in left_out}
    yield from ((f"label {name}", value) for name, value in labels.items())
    # The engine keeps an inherited volume anonymous, and Compose names it among the mounts.
    anonymous = {mount["Destination"] for mount in container["Mounts"] if _ID.fullmatch(mount.get("Name", ""))}
    host["Mounts"] = sorted(
        (m for m in host.get("Mounts") or () if m["Target"] not in anonymous), key=lambda m: m["Target"]
    )
    for mount in container["Mounts"]:
        yield f"mount {mount['Destination']}", [mount["Type"], mount["Source"], mount["RW"]]
    config["Env"] = sorted(config["Env"] or ())  # Compose has these in maps, whose order is random.
    host |= {key: sorted(host[key] or ()) for key in ("Binds", "ExtraHosts")}
    yield from (*config.items(), *host.items(), ("image", container["Image"]), ("runs", container["State"]["Running"]))
    for network, endpoint in container["NetworkSettings"]["Networks"].items():
        yield f"network {network}", {key: endpoint.get(key) for key in _ENDPOINT_SETTINGS}


def differences(ours: Mapping[str, Any], of_compose: Mapping[str, Any]) -> dict[str, tuple[Any, Any]]:
    keys = sorted(ours.keys() | of_compose.keys())
    return {key: (ours.get(key), of_compose.get(key)) for key in keys if ours.get(key) != of_compose.get(key)}
