"""Rewrites a Compose project or a `docker run` line, so that it keeps its options and runs none of its own code.

Only stand-ins run. No file that a container gets has content from the case, because it could cover a stand-in.
"""

import ipaddress
import os
import re
import zlib
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from tests.corpus.cases import RunLine
from tests.corpus.host import ADDRESS
from tests.corpus.stand_ins import CHECK_INTERVAL_NS, PROGRAM, image_for, known_user

SOCKET = "/var/run/docker.sock"
PROJECT = "/srv/project"
REDIRECTED = "/srv/host"
PROFILE = "/etc/seccomp.json"
PLACEHOLDER = "PLACEHOLDER=1\n"
"""The content of each file. It is also valid for `--env-file` and `--label-file`."""
PORTS_MAX = 16
REPLICAS_MAX = 3
_FILE = re.compile(r"/(localtime|timezone|machine-id|passwd|group|hosts|\w+file)$|[^/]\.(?!d$)[a-z]{1,5}$|/\.env$")
_VARIABLES = {
    "(UID|GID)$": "1000",
    "^TZ$": "Europe/Berlin",
    "DIR|PATH|ROOT|FOLDER|LOCATION|VOLUME|DATA$|^HOME$|^PWD$": "/home/{name}",
    "PORT": "{port}",
    "SUBNET": "10.99.0.0/16",
    "_IP$|_IP_": "10.99.{high}.{low}",
    "DOMAIN|HOST": "app.example.test",
}


def invented_value(variable: str) -> str:
    """Return what a user might have set a variable to."""
    number = zlib.crc32(variable.encode())
    name = variable.lower().replace("_", "")
    template = next((value for pattern, value in _VARIABLES.items() if re.search(pattern, variable)), "{name}")
    return template.format(name=name, port=20000 + number % 9000, high=number % 200, low=number // 200 % 250 + 2)


def path_kind(path: str) -> str:
    """Return what a path of the host probably is."""
    path = os.path.normpath(re.sub("^/+", "/", path))
    if path.endswith("docker.sock"):
        return "socket"
    if re.match(r"/$|/(sys|proc)(/|$)|/dev/(fd|std\w+)(/|$)", path):
        return "kernel"
    if path == "/dev":
        return "all devices"
    if re.fullmatch(r"/dev/(dri|snd|input|dvb|net|disk|mapper|serial|shm|vfio|bus(/usb)?|\w+/by-\w+|shm/.*)", path):
        return "folder of devices"
    if path.startswith("/dev/"):
        return "link to a device" if "/by-" in path else "device"
    return "file" if _FILE.search(path) else "folder"


@dataclass
class Needs:
    """What must exist before a tamed case runs.

    Attributes:
        paths: The kind of each path, as in `path_kind`.
        networks: The subnet of each network, or "".
        left_out: The options that were removed, because they would reach the machine's kernel or need a swarm.
        keeps_paths: Paths stay as the case has them, if the throw-away host can spare them. It then serves one case.
    """

    paths: dict[str, str] = field(default_factory=dict)
    networks: dict[str, str] = field(default_factory=dict)
    volumes: set[str] = field(default_factory=set)
    containers: set[str] = field(default_factory=set)
    left_out: set[str] = field(default_factory=set)
    keeps_paths: bool = False

    def redirect(self, path: str, kind: str = "", *, must_exist: bool = True) -> str:
        """Return the path that takes the place of one of the host.

        Args:
            path: The path in the case.
            kind: `file`, if it must be one.
            must_exist: If false, a folder is left to the daemon to create.
        """
        path = os.path.normpath("/" + path.lstrip("/"))
        kind = kind or ("file" if os.path.isfile(path) else "folder" if os.path.isdir(path) else "")
        guessed = path_kind(path)
        if guessed == "socket":
            return SOCKET
        if "device" in guessed:
            self.paths[path] = guessed
            return path
        if not (self.keeps_paths and _is_spare(path)):
            path = REDIRECTED + path
        if must_exist or (kind or guessed) == "file":
            self.paths[path] = "file" if (kind or guessed) == "file" else "folder"
        return path

    def allows_bind(self, source: str) -> bool:
        if path_kind(source) == "kernel":
            self.left_out.add("a bind of /, /proc or /sys")
        return path_kind(source) != "kernel"


def _is_spare(path: str) -> bool:
    """Whether a path is neither a file that this host needs, nor on a read-only mount, as those of the machine are."""
    existing = next(place for place in (Path(path), *Path(path).parents) if place.exists())
    return not existing.is_file() and not os.statvfs(existing).f_flag & os.ST_RDONLY


def own_port(service: str) -> int:
    """Return a port on which only the stand-in of this service listens."""
    return 30000 + zlib.crc32(service.encode()) % 2000


def complete(document: dict[str, Any]) -> None:
    """Let a Compose file stand alone that is one of several, or that an app store would add to."""
    services = document["services"]
    for service in services.values():
        service.pop("profiles", None)
        files = service.get("env_file") or []
        files = files if isinstance(files, list) else [files]
        service["env_file"] = [{"path": file, "required": False} if isinstance(file, str) else file for file in files]
        match service.get("depends_on"):
            case list(names):
                service["depends_on"] = [name for name in names if str(name) in services]
            case dict(conditions):
                service["depends_on"] = {name: how for name, how in conditions.items() if name in services}
        mounts, declared = service.get("volumes"), document.get("volumes") or {}
        if isinstance(mounts, list) and isinstance(declared, dict):
            names = [match[1] for mount in mounts if (match := re.match(r"(\w[\w.-]*):", str(mount)))]
            document["volumes"] = dict.fromkeys(names) | declared
        networks, declared = service.get("networks"), document.get("networks") or {}
        if isinstance(networks, list | dict) and isinstance(declared, dict):
            document["networks"] = {str(name): {"external": True} for name in networks if name != "default"} | declared


def tame_project(model: dict[str, Any], *, keeps_paths: bool = False) -> Needs:
    """Change the output of `compose config` in place."""
    needs = Needs(keeps_paths=keeps_paths)
    services = model["services"]
    dependencies = [item for service in services.values() for item in service.get("depends_on", {}).items()]
    jobs = {name for name, how in dependencies if how["condition"] == "service_completed_successfully"}
    for name in {name for name, how in dependencies if how["condition"] == "service_healthy"} & services.keys():
        services[name].setdefault("healthcheck", {}).setdefault("test", ["CMD"])  # The real image has a check.
    model.pop("models", None)
    for name, service in services.items():
        _replace_programs(name, service, is_job=name in jobs)
        _tame_resources(service, needs)
    for item in (*model.get("secrets", {}).values(), *model.get("configs", {}).values()):
        if "file" in item or item.pop("external", False):
            item["file"] = needs.redirect(item.get("file", "/external"), "file")
        else:
            item.pop("content", None)
            item["environment"] = "HOME"
    for volume in model.get("volumes", {}).values():
        options = volume.get("driver_opts", {})
        if options and options.get("type") != "tmpfs":  # Any other type could be one of the kernel's, such as proc.
            modes = options["o"] if "bind" in options.get("o", "") else "bind"
            volume["driver_opts"] = {"type": "none", "o": modes, "device": needs.redirect(f"/mnt/{volume['name']}")}
        if volume.get("external"):
            needs.volumes.add(volume["name"])
    for key, network in model.get("networks", {}).items():
        endpoints = [service.get("networks", {}).get(key) or {} for service in services.values()]
        subnet = _subnet_of([endpoint.get("ipv4_address", "") for endpoint in endpoints])
        if network.get("driver") == "overlay":
            needs.left_out.add(f"the driver {network.pop('driver')}")
        if "parent" in network.get("driver_opts", {}):
            network["driver_opts"]["parent"] = "eth0"
        if network.get("external"):
            needs.networks[network["name"]] = subnet
        elif subnet and not network.get("ipam", {}).get("config"):
            network["ipam"] = {"config": [{"subnet": subnet}]}
    return needs


def _replace_programs(name: str, service: dict[str, Any], *, is_job: bool) -> None:
    service["image"] = image_for(service.get("image", name))
    for key in ("build", "develop", "models", "platform", "provider", "pull_policy", "env_file", "label_file"):
        service.pop(key, None)
    if service.get("entrypoint") is not None:
        service["entrypoint"] = [PROGRAM, *service["entrypoint"]]
    for key in ("pre_start", "post_start", "pre_stop"):
        for hook in service.get(key, ()):
            hook["command"] = ["/bin/true"]
            hook.update({"image": service["image"]} if key == "pre_start" else {})
    check = service.get("healthcheck", {})
    if check.get("test", ["NONE"])[0] != "NONE":
        check["test"] = [check["test"][0], "/bin/true"]
        check.update(start_period="1m", start_interval=f"{CHECK_INTERVAL_NS}ns")
    if "user" in service:
        service["user"] = known_user(service["user"])
    if "group_add" in service:
        service["group_add"] = sorted({known_user(str(group)) for group in service["group_add"]})
    targets = [port["target"] for port in service.get("ports", ())[:PORTS_MAX] if port.get("protocol") != "udp"]
    service["environment"] = service.get("environment", {}) | {
        "STAND_IN_PORTS": " ".join(map(str, [own_port(name), *sorted(set(targets))])),
        "STAND_IN_EXITS": "1" if is_job else "",
    }


def _tame_resources(service: dict[str, Any], needs: Needs) -> None:
    if service.pop("cgroup_parent", None):
        needs.left_out.add("cgroup_parent")
    if service.get("cgroup") == "host":
        needs.left_out.add(f"cgroup: {service.pop('cgroup')}")
    for holder, key in ((service, "scale"), (service.get("deploy", {}), "replicas")):
        if key in holder:
            holder[key] = min(holder[key], REPLICAS_MAX)
    del service.get("ports", [])[PORTS_MAX:]
    for port in service.get("ports", ()):
        if "host_ip" in port:
            port["host_ip"] = _host_address(port["host_ip"])
    mounts = service.get("volumes", [])
    mounts[:] = [mount for mount in mounts if mount["type"] != "bind" or needs.allows_bind(mount["source"])]
    for mount in mounts:
        if mount["type"] == "bind":
            is_created = "bind" in mount and mount["bind"].get("create_host_path", True)
            mount["source"] = needs.redirect(mount["source"], must_exist=not is_created)
        elif mount["type"] == "image":
            mount["source"] = image_for(mount["source"])
    for device in service.get("devices", ()):
        if device["source"].startswith("/"):
            device["source"] = needs.redirect(device["source"])
    if "security_opt" in service:
        service["security_opt"] = list(map(_security_option, service["security_opt"]))
    references = [service.get(key, "") for key in ("network_mode", "pid", "ipc")] + service.get("volumes_from", [])
    needs.containers |= {text.split(":")[1] for text in references if text.startswith("container:")}


def tame_run_line(line: RunLine) -> tuple[list[str], Needs]:
    """Return the arguments for `docker run`, with which it starts a container in the background."""
    needs = Needs()
    options = [(name, _expand(value)) for name, value in line.options]
    values = dict(options)
    tamed = [(name, new) for name, value in options if (new := _tame_option(name, value, needs)) is not None]
    needs.networks = dict.fromkeys(needs.networks, _subnet_of([values.get("ip", "")]))
    targets = [value.rpartition(":")[2].removesuffix("/tcp") for name, value in tamed if name == "publish"]
    ports = " ".join([str(own_port("main")), *sorted(set(filter(str.isdigit, targets)))])
    tamed += [("detach", "true"), ("name", values.get("name", "main")), ("env", f"STAND_IN_PORTS={ports}")]
    if "health-cmd" in values:
        tamed += [("health-start-period", "1m"), ("health-start-interval", f"{CHECK_INTERVAL_NS}ns")]
    return [*(f"--{name}={value}" for name, value in tamed), image_for(line.image), *line.command], needs


def _tame_option(name: str, value: str, needs: Needs) -> str | None:
    """Return the new value of an option, or None if it is left out."""
    source, colon, rest = value.partition(":")
    match name:
        case "attach" | "platform" | "pull" | "cidfile":
            return None
        case "cgroup-parent" | "cgroupns" if value != "private":
            needs.left_out.add("cgroup: host" if name == "cgroupns" else "cgroup_parent")
            return None
        case "entrypoint":
            return PROGRAM
        case "health-cmd":
            return "/bin/true"
        case "user" | "group-add":
            return known_user(value)
        case "security-opt":
            return _security_option(value)
        case "env-file" | "label-file":
            return needs.redirect("/variables", "file")
        case "volume" if colon and source.startswith(("/", ".", "~")):
            return f"{needs.redirect(source, must_exist=False)}:{rest}" if needs.allows_bind(source) else None
        case "device" if source.startswith("/"):
            return needs.redirect(source) + colon + rest
        case "mount":
            return _tame_mount(value, needs)
        case "publish":
            value = re.sub(r"(\d+)-(\d+)", lambda m: f"{m[1]}-{min(int(m[2]), int(m[1]) + PORTS_MAX)}", value)
            return re.sub(r"^[\d.]{7,}(?=:)", lambda address: _host_address(address[0]), value)
        case "network" | "pid" | "ipc" if source == "container":
            needs.containers.add(rest)
        case "network" if value not in ("host", "bridge", "none", "default"):
            needs.networks[value] = ""
        case "link" | "volumes-from":
            needs.containers.add(source)
    return value


def _tame_mount(value: str, needs: Needs) -> str | None:
    fields = []
    is_bind = "type=bind" in value.lower()
    for text in value.replace('"', "").split(","):
        key, _, source = text.partition("=")
        if is_bind and key.lower() in ("source", "src"):
            if not needs.allows_bind(source):
                return None
            fields.append(f"{key}={needs.redirect(source)}")
        elif key.lower() != "volume-opt":  # It could name a file system of the kernel.
            fields.append(text)
    return ",".join(fields)


def _expand(text: str) -> str:
    return re.sub(r"\$\{(\w+)[^}]*\}|\$(\w+)", lambda match: invented_value(match[1] or match[2]), text)


def _security_option(option: str) -> str:
    return re.sub(r"^seccomp[=:](?!unconfined$|builtin$).*", f"seccomp={PROFILE}", option)


def _host_address(address: str) -> str:
    return address if address.startswith(("127.", "0.", "::")) else ADDRESS


def _subnet_of(addresses: list[str]) -> str:
    valid = [address for address in addresses if re.fullmatch(r"(\d+\.){3}\d+", address)]
    return str(ipaddress.ip_network(f"{valid[0]}/16", strict=False)) if valid else ""
