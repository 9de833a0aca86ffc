"""The judge of a migration.

For every object, `docker inspect`, its files and logs, and who reaches whom are the same before and after, or the dry
run has named the difference. `NAMED` says what each line of a dry run excuses. None excuses a subnet, a MAC address, a
registry digest, or the exit code or log of an imported container. Where the engine answers differently from dockerd
without any migration, differences.toml applies.
"""

import hashlib
import io
import json
import re
import tarfile
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from engine.lib.times import parse_time
from tests.support.engine import Daemon
from tests.twin.differences import ABSENT, Difference, difference_list, differences
from tests.twin.observations import comparable, response

Observation = dict[str, Any]
_CONTAINER = r"state\.containers\.[^.]+"
NAMED = {
    r"^Note: containers get new IDs": (
        rf"{_CONTAINER}\.(Id|(Log|Hosts|Hostname|ResolvConf)Path|GraphDriver.*|Storage.*|Driver|State\.Pid"
        r"|NetworkSettings\.(Sandbox(ID|Key)|(Networks\.[^.]+\.)?EndpointID|Networks\.(bridge|host|none)\.NetworkID))"
    ),
    r"^Note: .* results of health checks": rf"{_CONTAINER}\.State\.Health.*",
    r"^Note: .* so do images from containerd's store": rf"({_CONTAINER}\.Image(ManifestDescriptor.*)?|images\..*\.Id)",
    r"^To stop and start again: (?P<names>.*)": (
        r"state\.containers\.({names})\.(RestartCount|State\.(StartedAt|FinishedAt|ExitCode|Error))"
    ),
    r"^Volumes to copy back, which get a new date in Docker: (?P<names>.*)": r"state\.volumes\.({names})\.CreatedAt",
    r"^Note: container (?P<names>\S+) is no longer found by its name on the network bridge": (
        r"state\.containers\.{names}\.NetworkSettings\.Networks\.bridge\.DNSNames|name on bridge\.{names}"
    ),
    r"^Note: volume (?P<names>\S+) gets another mount point and date": (
        r"state\.volumes\.{names}\.(Mountpoint|CreatedAt)"
    ),
    r"^Warning: container (?P<names>\S+) is paused": (r"state\.containers\.{names}\.State\.(Paused|Status)"),
    r"^Warning: container (?P<names>\S+) was started with --rm": r"gone\.(containers\.{names}|volumes\.[0-9a-f]{64})",
    r"^Warning: (?P<kind>\w+) (?P<names>\S+) cannot be imported": r"gone\.{kind}s\.{names}",
    r"^Note: container (?P<names>\S+) loses the label (?P<label>\S+)": (
        r"state\.containers\.{names}\.Config\.Labels\.{label}"
    ),
    r"^Warning: container (?P<names>\S+) gets another (?P<key>[\w.]+)": r"state\.containers\.{names}\.{key}(\..*)?",
    r"^Warning: container (?P<names>\S+) binds (?P<path>\S+), ": r"state\.containers\.{names}\.Mounts\..*\.Propagation",
}
"""For a line of a dry run, the places at which the observations may differ."""
_AFTER_A_RESTART = (
    rf"{_CONTAINER}\.(State\.Health.*|NetworkSettings\.(Sandbox(ID|Key)|Networks\.bridge\.NetworkID"
    r"|(Networks\.[^.]+\.)?(EndpointID|IPAddress|MacAddress)))"
)
"""What dockerd itself changes when it starts again."""
_GENERATED = re.compile(
    r"(dev|proc|sys)(/.*)?|etc/(hosts|hostname|resolv\.conf|mtab)|\.dockerenv|(usr/)?sbin/docker-init"
)
_BUILT_IN = ("bridge", "host", "none")
_IMAGE_KEYS = ("Id", "RepoTags", "RepoDigests", "Created", "Os", "Architecture", "RootFS")


def observe(daemon: Daemon, version: str, root: Path = Path("/")) -> Observation:
    """Return the documents, files and logs of all objects. `root` is the daemon's root directory."""

    def get(path: str) -> Any:
        return response(daemon, "GET", f"/v{version}{path}")["body"]

    containers = {
        container["Name"][1:]: container for container in (get(f"/containers/{i}/json") for i in _container_ids(daemon))
    }
    volumes = {volume["Name"]: volume for volume in get("/volumes")["Volumes"] or ()}
    networks = {network["Name"]: get(f"/networks/{network['Id']}") for network in get("/networks")}
    images = {_image_name(image): image for image in (get(f"/images/{row['Id']}/json") for row in get("/images/json"))}
    state = {
        "containers": {name: _container(container, daemon) for name, container in containers.items()},
        "networks": {name: _network(network) for name, network in networks.items()},
        "volumes": {name: volume | {"CreatedAt": _time(volume["CreatedAt"])} for name, volume in volumes.items()},
    }
    # An id stands for its container, and the data root for itself, in whichever engine.
    text = json.dumps(state).replace(f'"{get("/info")["DockerRootDir"]}/volumes/', '"<volumes>/')
    for name, container in containers.items():
        text = text.replace(f"container:{container['Id']}", f"container:<{name}>")
    state = json.loads(text)
    for name, container in containers.items():
        _keep_bind_sources(state["containers"][name], container)
    return {
        "state": state,
        "images": {name: {key: _sorted(image.get(key)) for key in _IMAGE_KEYS} for name, image in images.items()},
        "logs": {name: get(f"/containers/{name}/logs?stdout=1&stderr=1&timestamps=1") for name in containers},
        "files": {
            "containers": {name: _container_files(daemon, container) for name, container in containers.items()},
            "volumes": {
                name: _volume_files(daemon, root, volume) for name, volume in volumes.items() if not volume["Options"]
            },
        },
    }


def _container_ids(daemon: Daemon) -> list[str]:
    return [row["Id"] for row in daemon.json("/containers/json?all=1")]


def _time(text: str) -> int:
    return 0 if text.startswith("0001") else parse_time(text, 1 << 62)


def _sorted(value: Any) -> Any:
    return sorted(value) if isinstance(value, list) else value


def _image_name(image: dict[str, Any]) -> str:
    tags = [tag for tag in image["RepoTags"] or () if "@" not in tag]
    return min(tags, default=f"{image.get('Created')} {image['RootFS'].get('Layers', [''])[-1]}")


def _container(document: dict[str, Any], daemon: Daemon) -> dict[str, Any]:
    result = comparable(document, daemon) | {"Created": _time(document["Created"])}
    del result["ExecIDs"]  # A health check may be running.
    result["State"] |= {key: _time(document["State"][key]) for key in ("StartedAt", "FinishedAt")}
    for mount in (result["Mounts"] or {}).values():
        if mount["Type"] == "volume":  # dockerd gives no name for an anonymous volume of `Binds`, but its path has it.
            mount.setdefault("Name", Path(mount["Source"]).parent.name)
            if mount.get("Driver", "local") not in ("", "local"):  # It repeats the `Mountpoint` of a plugin's volume.
                del mount["Source"]
    for network, endpoint in result["NetworkSettings"]["Networks"].items():
        # A rename in dockerd adds names on these networks too, where a container has no address.
        endpoint["DNSNames"] = None if network in ("host", "none") else endpoint.get("DNSNames")
        for key in ("DNSNames", "Aliases"):
            endpoint[key] = sorted({*(endpoint[key] or ())} - {document["Id"][:12], document["Config"]["Hostname"]})
        if not endpoint["MacAddress"].startswith(("02:42", "02:00")):  # Since Docker 28, each start draws a new one.
            endpoint["MacAddress"] = "<random>"
    return result


def _keep_bind_sources(shown: dict[str, Any], document: dict[str, Any]) -> None:
    shown["HostConfig"]["Binds"] = document["HostConfig"]["Binds"]
    for mount in document["Mounts"]:
        if mount["Type"] == "bind":
            shown["Mounts"][mount["Destination"]]["Source"] = mount["Source"]


def _network(document: dict[str, Any]) -> dict[str, Any]:
    """Return a network without its containers, which have their own documents."""
    kept = {key: value for key, value in document.items() if key not in ("Containers", "Status")}
    if document["Name"] in _BUILT_IN:  # Each engine makes its own.
        return {"IPAM": {"Config": document["IPAM"]["Config"] or None}, "Options": document["Options"]}
    return kept | {"Created": _time(document["Created"])}


def _container_files(daemon: Daemon, container: dict[str, Any]) -> dict[str, str]:
    """Return a container's own files, without those that each start makes."""
    status, archive = daemon.request("GET", f"/containers/{container['Id']}/export")
    assert status == 200, archive
    targets = [*(mount["Destination"] for mount in container["Mounts"]), *(container["HostConfig"].get("Tmpfs") or ())]
    targets += [container["Config"]["WorkingDir"], "/sbin", "/usr/sbin"]
    with tarfile.open(fileobj=io.BytesIO(archive)) as tar:
        return {
            entry.name: f"{entry.type!r} {entry.mode & 0o7777:o} {entry.uid}:{entry.gid} {entry.linkname} "
            + (hashlib.sha256(tar.extractfile(entry).read()).hexdigest() if entry.isfile() else "")
            for entry in tar
            if not _GENERATED.fullmatch(entry.name) and not (entry.isdir() and f"/{entry.name}" in targets)
        }


def _volume_files(daemon: Daemon, root: Path, volume: dict[str, Any]) -> dict[str, str]:
    if volume["Driver"] != "local":  # It is mounted only for a container.
        script = "cd /volume; stat -c '%n %f %u:%g' . *; cat *"
        return {
            ".": daemon.out("run", "--rm", "--net=none", f"-v{volume['Name']}:/volume", "busybox", "sh", "-c", script)
        }
    folder = root / volume["Mountpoint"].lstrip("/")
    statuses = {path: path.lstat() for path in folder.rglob("*")} | {folder: folder.stat()}
    return {
        str(path.relative_to(folder)): f"{status.st_mode:o} {status.st_uid}:{status.st_gid} "
        + (path.read_text(errors="backslashreplace") if path.is_file() else "")
        for path, status in statuses.items()
    }


def reach(daemon: Daemon) -> Observation:
    """Return, for each running container, its fixed MAC address, and who answers its ping by address or by name."""
    rows = daemon.json('/containers/json?filters={"status":["running"]}')
    names = {row["Id"]: min(row["Names"], key=len)[1:] for row in rows}
    targets = {name: name for name in (*names.values(), "other", "alias")} | {
        f"{names[row['Id']]}@{network}": endpoint["IPAddress"]
        for row in rows
        for network, endpoint in row["NetworkSettings"]["Networks"].items()
        if endpoint["IPAddress"]
    }
    pings = (f"(timeout 12 ping -c1 -W4 {target} >/dev/null && echo {label}) &" for label, target in targets.items())
    script = f"exec 2>/dev/null; grep -h ^02:00:00 /sys/class/net/*/address; {' '.join(pings)} wait"

    def answers(name: str) -> list[str]:
        return sorted(daemon.out("exec", "--user=0", name, "sh", "-c", script, check=False).split())

    with ThreadPoolExecutor(6) as pool:
        return {"reach": dict(zip(names.values(), pool.map(answers, names.values()), strict=True))}


def advised_commands(output: str) -> list[str]:
    """Return the commands with which a refusal says to free names."""
    return re.findall(r"^(?:container|image|network|volume) \S+: .*`(docker .*)`$", output, re.MULTILINE)


def running(daemon: Daemon) -> list[str]:
    """Return the names of the running containers, oldest first."""
    return daemon.out("ps", "--format={{.Names}}").split()[::-1]


def restart_all(daemon: Daemon, *, with_daemon: bool = False) -> None:
    """Restart the running containers, so that only those run which can start again."""
    names = running(daemon)
    daemon.cli("stop", "-t0", *names)
    if with_daemon:
        daemon.restart()
    daemon.cli("start", *names, check=False)


def unnamed_differences(
    before: Observation, after: Observation, dry_run: str, peer_version: int, *, is_same_engine: bool = False
) -> list[Difference]:
    """Return what differs, although neither the output of the dry run nor differences.toml says so.

    With `is_same_engine`, both observations are of Docker, before a migration and after the way back. Then only what a
    restart changes may differ.
    """
    excused = [*_excused(dry_run)]
    matches = difference_list().matches({"dockerd": peer_version, "runc": 1.1})
    if peer_version < 25:  # It has no DNSNames, and shows the last change of a volume's files as its date.
        excused += [rf"{_CONTAINER}\.NetworkSettings\.Networks\.[^.]+\.DNSNames", r"state\.volumes\.[^.]+\.CreatedAt"]
    if is_same_engine:
        excused = [
            *_excused("\n".join(re.findall(r".*(?:To stop|copy back|--rm|is paused).*", dry_run))),
            _AFTER_A_RESTART,
        ]
        matches = []
    restarted = {name for name, container in before["state"]["containers"].items() if container["State"]["Running"]}
    return [
        difference
        for difference in _differences(before, after, restarted)
        if not any(re.fullmatch(pattern, difference.at) for pattern in excused)
        and not any(match.covers(difference, ()) and not match.diverges for match in matches)
        and (is_same_engine or not has_unused_dns_names(difference))
    ]


def has_unused_dns_names(difference: Difference) -> bool:
    """Return whether dockerd shows `DNSNames` for an inactive endpoint, which it would replace at the next start.

    differences.toml accepts two such cases without any migration. Its patterns need the history of requests, which a
    migration does not have, so this recognizes them by the endpoint.
    """
    place = re.fullmatch(r"state\.containers\.([^.]+)\.NetworkSettings\.Networks\.[^.]+\.DNSNames", difference.at)
    endpoint = difference.beside
    if place is None or not isinstance(endpoint, dict) or endpoint["EndpointID"]:
        return False
    aliases = set(endpoint["Aliases"])
    if len(set(endpoint["DNSNames"]) - aliases) != 1:
        return False
    if not endpoint["NetworkID"]:  # It was connected, and has not been started since.
        return difference.ishmael == []
    # It was renamed after it had stopped, and dockerd still shows the former name.
    return difference.ishmael == sorted({place[1], *aliases})


def _excused(dry_run: str) -> Iterator[str]:
    for line, places in NAMED.items():
        for found in re.finditer(line, dry_run, re.MULTILINE):
            pattern = places
            for key, text in found.groupdict().items():
                pattern = pattern.replace(f"{{{key}}}", "|".join(map(re.escape, text.split(", "))))
            yield pattern


def _differences(before: Observation, after: Observation, restarted: set[str]) -> Iterator[Difference]:
    """Report a missing object once, as `gone.containers.NAME`. A restarted container may add to its log and volumes."""
    gone = {kind: before["state"][kind].keys() - after["state"][kind].keys() for kind in before["state"]}
    yield from (Difference(f"gone.{kind}.{name}", "", ABSENT) for kind in gone for name in gone[kind])
    missing = set().union(*gone.values())
    for topic in before:
        for difference in differences(topic, before[topic], after[topic]):
            name = difference.at.split(".")[1 if topic in ("logs", "reach") else 2 : :][:1]
            old, new = difference.docker, difference.ishmael
            is_appended = isinstance(old, str) and isinstance(new, str) and new.startswith(old)
            may_grow = (topic == "logs" and name[0] in restarted) or (restarted and difference.at.endswith(".starts"))
            if topic == "reach" and isinstance(old, list):
                old = [label for label in old if label.partition("@")[0] not in missing]
                for lost in {*old} - {*new} if isinstance(new, list) else ():
                    if [label for label in old if label.startswith(f"{lost}@")] == [f"{lost}@bridge"]:
                        yield Difference(f"name on bridge.{lost}", name, ABSENT)
                        old.remove(lost)
            is_redrawn = old == "<random>" and difference.at.endswith("MacAddress")
            is_empty = not (old and old != ABSENT) and not (new and new != ABSENT) and topic == "state"
            if old != new and not (missing.intersection(name) or (may_grow and is_appended) or is_redrawn or is_empty):
                yield difference
