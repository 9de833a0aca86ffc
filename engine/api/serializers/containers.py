"""Containers in Docker's format: the rows of `ps` and the document of `inspect`.

Pure. The route decrypts the environment and passes it in.
"""

import posixpath
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from engine.aggregates.container.state import ContainerState
from engine.aggregates.network.network import NetworkState
from engine.aggregates.values.container.health import HealthResult, HealthStatus
from engine.aggregates.values.container.mounts import MountPoint
from engine.aggregates.values.container.security import apparmor_profile, masked_paths, readonly_paths, security_option
from engine.aggregates.values.container.selinux import implies_no_label
from engine.aggregates.values.ids import short
from engine.aggregates.values.network.drivers import GATEWAY_NETWORK
from engine.aggregates.values.network.endpoints import Endpoint, NetworkAttachment, PublishedPort
from engine.api.serializers.full import full, sparse
from engine.api.serializers.times import format_status, rfc3339_nano
from engine.config.daemon import DaemonConfig
from engine.lib.clock import SECOND_NS
from engine.lib.printable import printable_lines
from engine.planning.container.status import counts_as_running, health_of, status_of
from engine.projections.networks import Networks
from engine.reactors.container.output.log_spec import readable_log

WINDOWS_ONLY = {"CpuCount": 0, "CpuPercent": 0, "IOMaximumIOps": 0, "IOMaximumBandwidth": 0}
"""Limits that exist only on Windows. Docker returns them anyway, and clients compare whole documents."""
_ONLY_IN_INSPECT = dict.fromkeys(("Links", "Aliases", "DriverOpts", "DNSNames"))
"""Settings of an endpoint that are null in the list of containers (moby's daemon/container/view.go)."""


def status_text(state: ContainerState, now_ns: int) -> str:
    """Return the STATUS column."""
    return format_status(
        status_of(state),
        now_ns=now_ns,
        started_at_ns=state.started_at,
        finished_at_ns=state.finished_at,
        exit_code=state.exit_code,
        health="" if state.health.status is HealthStatus.NONE else health_of(state).value,
    )


def command_of(state: ContainerState) -> tuple[str, list[str]]:
    """Return (Path, Args): the program and its arguments."""
    command = [*(state.config.entrypoint or ()), *(state.config.cmd or ())]
    return (command[0], command[1:]) if command else ("", [])


def summary(
    state: ContainerState,
    *,
    now_ns: int,
    image_name: str,
    networks: Networks,
    api_version: tuple[int, int],
    link_names: Sequence[str] = (),
) -> dict[str, Any]:
    """Return one element of `GET /containers/json`. Link names have the form `web/db`."""
    path, arguments = command_of(state)
    endpoints = endpoint_settings(state, networks, api_version)
    row: dict[str, Any] = {
        "Id": state.container_id,
        "Names": [f"/{name}" for name in (state.name, *link_names)],
        "Image": image_name,
        "ImageID": state.image_id,
        "Command": " ".join([path, *(_quoted(argument) for argument in arguments)]),
        "Created": state.created_at // SECOND_NS,
        "Ports": ports_rows(state),
        "Labels": dict(state.config.labels or {}),
        "State": status_of(state),
        "Status": status_text(state, now_ns),
        "HostConfig": {"NetworkMode": state.host.network_mode},
        "NetworkSettings": {"Networks": {name: endpoint | _ONLY_IN_INSPECT for name, endpoint in endpoints.items()}},
        "Mounts": _mount_rows(state),
    }
    if state.host.annotations and api_version >= (1, 46):
        row["HostConfig"]["Annotations"] = dict(state.host.annotations)
    if api_version >= (1, 52):
        row["Health"] = {"Status": health_of(state).value, "FailingStreak": state.health.failing_streak}
    return row


def _quoted(argument: str) -> str:
    """Quote arguments with spaces, as moby does in the COMMAND column."""
    return f"'{argument}'" if " " in argument else argument


def _has_ports(state: ContainerState) -> bool:
    """Whether it runs on a network of its own. Docker shows exposed ports only then."""
    return state.alive and any(attachment.name not in ("host", "none") for attachment in state.networks)


def ports_rows(state: ContainerState) -> list[dict[str, Any]]:
    """Return the published ports, then exposed ports that are not published, while the container runs."""
    if not _has_ports(state):
        return []
    rows: list[dict[str, Any]] = [
        {
            "IP": port.host_ip,
            "PrivatePort": port.container_port,
            **({"PublicPort": port.host_port} if port.host_port else {}),
            "Type": port.protocol,
        }
        for port in state.ports
    ]
    published = {(port.container_port, port.protocol) for port in state.ports}
    for spec in state.config.exposed_ports or {}:
        number, _, protocol = spec.partition("/")
        if number.isdecimal() and (int(number), protocol or "tcp") not in published:
            rows.append({"PrivatePort": int(number), "Type": protocol or "tcp"})
    return rows


def port_map(state: ContainerState) -> dict[str, list[dict[str, str]] | None]:
    """`NetworkSettings.Ports`: exposed ports map to null, published ones to their bindings."""
    if not _has_ports(state):
        return {}
    ports: dict[str, list[dict[str, str]] | None] = {}
    for spec in state.config.exposed_ports or {}:
        ports[spec if "/" in spec else f"{spec}/tcp"] = None
    for port in state.ports:
        key = f"{port.container_port}/{port.protocol}"
        ports[key] = [*(ports.get(key) or ()), _binding(port)]
    return ports


def _binding(port: PublishedPort) -> dict[str, str]:
    return {"HostIp": port.host_ip, "HostPort": str(port.host_port or "")}


def _mount_rows(state: ContainerState) -> list[dict[str, Any]]:
    """Return `Mounts`. As in moby, the volume for `VOLUME data` has the relative destination `data`.

    Compose looks for a destination among the image's volumes. If it is not there, the next container gets an empty one.
    """
    relative_paths = (posixpath.normpath(path) for path in state.config.volumes or () if not path.startswith("/"))
    declared = {f"/{path}": path for path in relative_paths if f"/{path}" not in (state.config.volumes or ())}
    rows = []
    for point in state.listed_mounts:
        if point.anonymous and not point.from_spec:
            rows.append(_mount_row(point, declared.get(point.destination, point.destination)))
        elif point.type != "tmpfs" or point.from_spec:
            rows.append(_mount_row(point, point.destination))
    return rows


def _mount_row(point: MountPoint, destination: str) -> dict[str, Any]:
    """Return one element of `Mounts`."""
    row: dict[str, Any] = {"Type": point.type}
    if point.name:
        row["Name"] = point.name
    elif point.type == "image":
        row["Name"] = point.source
    row |= {"Source": point.source, "Destination": destination}
    if point.driver:
        row["Driver"] = point.driver
    return row | {"Mode": point.mode, "RW": point.rw, "Propagation": point.propagation}


def endpoint_settings(state: ContainerState, networks: Networks, api_version: tuple[int, int]) -> dict[str, Any]:
    """`NetworkSettings.Networks`: requested settings and actual values, by network name."""
    joined = {endpoint.network_id: endpoint for endpoint in state.endpoints}
    settings: dict[str, Any] = {}
    for attachment in state.networks:
        if attachment.name == GATEWAY_NETWORK != state.host.network_mode:
            continue  # Tools that choose one of the addresses here must get one that other containers can reach.
        network: NetworkState | None = networks.lookup(attachment.network_id or attachment.name)
        endpoint = joined.get(network.network_id) if network is not None else None
        name = network.settings.name if network is not None else attachment.name
        network_id = network.network_id if network is not None and endpoint is not None else attachment.network_id
        settings[name] = _endpoint(state, attachment, endpoint, network_id, api_version)
    return settings


def _endpoint(
    state: ContainerState,
    attachment: NetworkAttachment,
    endpoint: Endpoint | None,
    network_id: str,
    api_version: tuple[int, int],
) -> dict[str, Any]:
    config = attachment.config
    aliases = list(config.aliases) if config.aliases is not None else None
    is_user_defined = attachment.name not in ("bridge", "host", "none")
    has_names = is_user_defined and bool(network_id)
    if api_version < (1, 45) and is_user_defined:
        aliases = list(dict.fromkeys((*(aliases or ()), short(state.container_id), state.config.hostname)))
    return {
        "IPAMConfig": sparse(config.ipam_config) if config.ipam_config is not None else None,
        "Links": list(config.links) if config.links is not None else None,
        "Aliases": aliases,
        "MacAddress": endpoint.mac_address if endpoint is not None else config.mac_address,
        "DriverOpts": dict(config.driver_opts) if config.driver_opts is not None else None,
        "GwPriority": config.gw_priority,
        "NetworkID": network_id,
        "EndpointID": endpoint.endpoint_id if endpoint is not None else "",
        "Gateway": endpoint.ipv4_gateway if endpoint is not None else "",
        "IPAddress": endpoint.ipv4_address if endpoint is not None else "",
        "IPPrefixLen": endpoint.ipv4_prefix_length if endpoint is not None else 0,
        "IPv6Gateway": endpoint.ipv6_gateway if endpoint is not None else "",
        "GlobalIPv6Address": endpoint.ipv6_address if endpoint is not None else "",
        "GlobalIPv6PrefixLen": endpoint.ipv6_prefix_length if endpoint is not None else 0,
        "DNSNames": list(state.dns_names(config.aliases or ())) if has_names else None,
    }


def state_document(state: ContainerState, probes: Sequence[HealthResult]) -> dict[str, Any]:
    """Return `State` of inspect, with the last results of the health check."""
    status = status_of(state)
    document: dict[str, Any] = {
        "Status": status,
        "Running": counts_as_running(state),
        "Paused": status == "paused",
        "Restarting": status == "restarting",
        "OOMKilled": state.oom_killed,
        "Dead": status == "dead",
        "Pid": state.pid,
        "ExitCode": state.exit_code,
        "Error": printable_lines(state.error),
        "StartedAt": rfc3339_nano(state.started_at),
        "FinishedAt": rfc3339_nano(state.finished_at),
    }
    if state.health.status is not HealthStatus.NONE:
        document["Health"] = {
            "Status": health_of(state).value,
            "FailingStreak": state.health.failing_streak,
            "Log": [
                {
                    "Start": rfc3339_nano(result.started_at),
                    "End": rfc3339_nano(result.finished_at),
                    "ExitCode": result.exit_code,
                    "Output": result.output,
                }
                for result in probes
            ],
        }
    return document


def inspection(
    state: ContainerState,
    *,
    env: Sequence[str],
    probes: Sequence[HealthResult],
    networks: Networks,
    exec_ids: Iterable[str],
    folder: str,
    etc_folder: str,
    storage_driver: str,
    graph: Mapping[str, Any],
    daemon: DaemonConfig,
    apparmor: bool,
    links: Sequence[str],
    api_version: tuple[int, int],
) -> dict[str, Any]:
    """Return `GET /containers/{id}/json`.

    Args:
        state: The container, with its secret options decrypted.
        env: The decrypted environment.
        probes: The last results of the health check.
        networks: All networks of this node.
        exec_ids: The ids of the execs that have not exited.
        folder: The container's own folder.
        etc_folder: The folder with the container's generated files.
        storage_driver: The name of the engine's storage driver.
        graph: `GraphDriver.Data`.
        daemon: The configuration, for the runtime and the ulimits of a container that names none.
        apparmor: Whether the host has AppArmor.
        links: Legacy links, as `/db:/web/database`.
        api_version: The client's API version.
    """
    path, arguments = command_of(state)
    ids = list(exec_ids)
    return {
        "Id": state.container_id,
        "Created": rfc3339_nano(state.created_at),
        "Path": path,
        "Args": arguments,
        "State": state_document(state, probes),
        "Image": state.image_id,
        "ResolvConfPath": posixpath.join(etc_folder, "resolv.conf") if state.has_been_started else "",
        "HostnamePath": posixpath.join(etc_folder, "hostname") if state.has_been_started else "",
        "HostsPath": posixpath.join(etc_folder, "hosts") if state.has_been_started else "",
        "LogPath": log_path(state, folder) if state.has_been_started else "",
        "Name": f"/{state.name}",
        "RestartCount": state.restart_count,
        "Driver": storage_driver,
        "Platform": state.platform,
        "MountLabel": state.selinux.mount if state.selinux else "",
        "ProcessLabel": state.selinux.process if state.selinux else "",
        "AppArmorProfile": _apparmor(state, available=apparmor),
        "ExecIDs": ids or None,
        "HostConfig": _host_config(state, daemon, links, api_version),
        "GraphDriver": {"Data": dict(graph) or None, "Name": storage_driver},
        "Mounts": _mount_rows(state),
        "Config": _config(state, env, api_version),
        "NetworkSettings": _network_settings(state, networks, api_version),
    }


def _apparmor(state: ContainerState, *, available: bool) -> str:
    """Return the requested profile; after the first start the one that applied, which is "" without AppArmor."""
    if not state.has_been_started:
        return security_option(state.host, "apparmor")
    return apparmor_profile(state.host) if available else ""


def log_path(state: ContainerState, folder: str) -> str:
    """Return the log's path. As in Docker, only json-file has one: other drivers' files are for `docker logs` alone."""
    file = readable_log(state, folder)
    return file.path if file is not None and file.format == "json-file" else ""


def _host_config(
    state: ContainerState, daemon: DaemonConfig, links: Sequence[str], api_version: tuple[int, int]
) -> dict[str, Any]:
    document: dict[str, Any] = full(state.host)
    document["Links"] = list(links) or None
    document["Runtime"] = state.host.runtime or daemon.shown_default_runtime
    own_ulimits = {limit.name for limit in state.host.ulimits or ()}
    if inherited := [full(limit) for limit in daemon.default_ulimits if limit.name not in own_ulimits]:
        document["Ulimits"] = [*(document["Ulimits"] or ()), *inherited]
    if implies_no_label(state.host):
        document["SecurityOpt"] = [*(state.host.security_opt or ()), "label=disable"]
    document["RestartPolicy"]["Name"] = document["RestartPolicy"]["Name"] or "no"
    document["LogConfig"]["Config"] = document["LogConfig"]["Config"] or {}
    document["PortBindings"] = document["PortBindings"] or {}
    for bindings in document["PortBindings"].values():
        for binding in bindings or ():
            binding["HostIp"] = binding["HostIp"].strip("[]")  # Old clients send brackets, new ones cannot read them.
    document |= WINDOWS_ONLY
    unlisted = {point.source for point in state.mounts if point.is_task_file}
    document["Mounts"] = [sparse(mount) for mount in state.host.mounts or () if mount.source not in unlisted] or None
    for absent in ("Annotations", "Init", "Mounts", "StorageOpt", "Sysctls", "Tmpfs", "Umask"):
        if document[absent] is None:
            del document[absent]
    if api_version < (1, 46):
        document.pop("Annotations", None)
    document["ConsoleSize"] = list(state.host.console_size or (0, 0))
    document["MaskedPaths"] = list(masked_paths(state.host)) or document["MaskedPaths"]
    document["ReadonlyPaths"] = list(readonly_paths(state.host)) or document["ReadonlyPaths"]
    return document


def _config(state: ContainerState, env: Sequence[str], api_version: tuple[int, int]) -> dict[str, Any]:
    document: dict[str, Any] = full(state.config)
    document["Env"] = list(env)
    document["Labels"] = document["Labels"] or {}
    for absent in (
        "ExposedPorts",
        "Healthcheck",
        "ArgsEscaped",
        "NetworkDisabled",
        "OnBuild",
        "StopSignal",
        "StopTimeout",
        "Shell",
    ):
        if not document[absent] and not (absent == "StopTimeout" and document[absent] == 0):
            del document[absent]
    main = next((attachment for attachment in state.networks if attachment.name == state.host.network_mode), None)
    mac_address = document.pop("MacAddress") or (main.config.mac_address if main is not None else "")
    if mac_address and api_version < (1, 52):
        document["MacAddress"] = mac_address
    health = document.get("Healthcheck")
    if health is not None:
        document["Healthcheck"] = {name: value for name, value in health.items() if value}
    return document


def _network_settings(state: ContainerState, networks: Networks, api_version: tuple[int, int]) -> dict[str, Any]:
    per_network = endpoint_settings(state, networks, api_version)
    has_sandbox = bool(state.pid) and not state.host.network_mode.startswith("container:")
    document: dict[str, Any] = {
        "SandboxID": state.container_id if has_sandbox else "",
        "SandboxKey": f"/proc/{state.pid}/ns/net" if has_sandbox else "",
        "Ports": port_map(state),
        "Networks": per_network,
    }
    if api_version < (1, 52):
        bridge = per_network.get("bridge", {})
        document |= {
            "Bridge": "",
            "HairpinMode": False,
            "LinkLocalIPv6Address": "",
            "LinkLocalIPv6PrefixLen": 0,
            "SecondaryIPAddresses": None,
            "SecondaryIPv6Addresses": None,
        }
        for name, empty in (
            ("EndpointID", ""),
            ("Gateway", ""),
            ("GlobalIPv6Address", ""),
            ("GlobalIPv6PrefixLen", 0),
            ("IPAddress", ""),
            ("IPPrefixLen", 0),
            ("IPv6Gateway", ""),
            ("MacAddress", ""),
        ):
            document[name] = bridge.get(name, empty)
    return document
