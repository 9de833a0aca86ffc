"""What a user can see of running containers, with names in place of ids and automatic addresses."""

import contextlib
import http.client
import json
import re
from typing import Any

from tests.support.engine import Daemon
from tests.twin.inside import PROBES, probe_script
from tests.twin.observations import comparable, is_at_rest, response

REST_S = 10
BUILT_IN = frozenset({"bridge", "host", "none"})
_PROBES = PROBES | {
    "main": "grep -E '^(Uid|Gid|Groups|Cap|Seccomp:|NoNewPrivs|Umask)' /proc/1/status; cat /proc/1/limits",
    "environment": "env | grep -v ^PROBE_",
    "devices": "stat -c '%N %F %a %u:%g %t,%T' /dev/* /dev/net/* /dev/dri/*",
    "access": "for node in $(find /dev/ -maxdepth 3 -type c); do [ $(stat -c %t,%T $node) != 1,5 ] || "
    "echo $node $(head -c 1 $node | wc -c); done",
    "sysctls": PROBES["sysctls"] + " $PROBE_SYSCTLS",
    "targets": "for path in $PROBE_TARGETS; do echo $path $(stat -Lc '%F %a %u:%g' $path) "
    "$(ls $path | head -n 20) $([ -w $path ] && echo writable); done",
    "kept": "umask 22; for path in $PROBE_TARGETS; do case $path in /dev*|/proc*|/sys*) continue;; esac; "
    "echo $path $(cat $path/.$PROBE_NAME); echo written >$path/.$PROBE_NAME; done",
    "names": "for name in $PROBE_NAMES; do echo $name $(nslookup -type=a $name. | grep '^Address: [0-9.]*$'); done",
    "peers": "for peer in $PROBE_PEERS; do echo $peer $(timeout 3 nc ${peer%:*} ${peer#*:} </dev/null; echo $?); done",
}
_ADDRESS_KEYS = ("IPAddress", "GlobalIPv6Address", "MacAddress", "Gateway", "IPv6Gateway")
PEERS_MAX = 4

Container = dict[str, Any]


def containers(daemon: Daemon) -> dict[str, Container]:
    """Return all containers by name."""
    answers = [daemon.request("GET", f"/containers/{row['Id']}/json") for row in daemon.json("/containers/json?all=1")]
    documents = [json.loads(body) for status, body in answers if status == 200]
    return dict(sorted((document["Name"][1:], document) for document in documents))


def look(daemon: Daemon) -> dict[str, Any]:
    """Wait for the containers. Return observations by `<subject>: <topic>`, with the topics of tests/twin."""
    with contextlib.suppress(AssertionError):  # The observations show which container has not come to rest.
        daemon.wait_for(lambda: b"health: starting" not in daemon.request("GET", "/containers/json")[1], REST_S)
        daemon.wait_for(lambda: is_at_rest(daemon), REST_S)
    found = containers(daemon)
    running = [container for container in found.values() if container["State"]["Status"] == "running"]
    seen: dict[str, Any] = {}
    for name, container in found.items():
        seen[f"{name}: state.containers.it"] = comparable(container, daemon)
        seen[f"{name}: logs"] = response(daemon, "GET", f"/containers/{name}/logs?stdout=1&stderr=1")
    for container in running:
        seen[f"{container['Name'][1:]}: exec"] = _probe(daemon, container, running)
        seen[f"{container['Name'][1:]}: published"] = _published(container)
    networks = [daemon.json(f"/networks/{row['Id']}") for row in daemon.json("/networks")]
    networks = [network for network in networks if network["Name"] not in BUILT_IN]
    for network in networks:
        seen[f"{network['Name']}: state.networks.it"] = comparable(network, daemon)
    for volume in daemon.json("/volumes")["Volumes"] or ():
        if not re.fullmatch("[0-9a-f]{64}", volume["Name"]):
            seen[f"{volume['Name']}: state.volumes.it"] = volume
    subnets = sorted(config["Subnet"] for network in networks for config in network["IPAM"]["Config"] or ())
    return _with_aliases(seen, found, networks) | {"all: corpus.subnets": " ".join(subnets)}


def _ports(container: Container) -> list[str]:
    variables = dict(variable.partition("=")[::2] for variable in container["Config"]["Env"])
    return variables.get("STAND_IN_PORTS", "").split()


def _probe(daemon: Daemon, container: Container, running: list[Container]) -> str:
    networks = container["NetworkSettings"]["Networks"].keys() - BUILT_IN
    names, peers = set(), set()
    for other in [other for other in running if networks & other["NetworkSettings"]["Networks"].keys()][:PEERS_MAX]:
        for network in networks & other["NetworkSettings"]["Networks"].keys():
            names |= {other["Name"][1:], *(other["NetworkSettings"]["Networks"][network]["Aliases"] or ())}
        peers |= {f"{other['Name'][1:]}:{port}" for port in _ports(other)[:1]}
    host = container["HostConfig"]
    variables = {
        "NAME": [container["Name"][1:]],
        "NAMES": names,
        "PEERS": peers,
        "TARGETS": {*(mount["Destination"] for mount in container["Mounts"]), *(host.get("Tmpfs") or ())},
        "SYSCTLS": [name.replace(".", "/") for name in host.get("Sysctls") or ()],
    }
    script = probe_script(_PROBES | ({"main": "true"} if host["PidMode"] else {}), host["NetworkMode"])
    body = {
        "Cmd": ["/bin/sh", "-c", script],
        "Env": [f"PROBE_{name}={' '.join(sorted(words))}" for name, words in variables.items()],
        "AttachStdout": True,
    }
    created = response(daemon, "POST", f"/containers/{container['Id']}/exec", body)
    if created["status"] != 201:
        return f"== error\n{created}"
    output = response(daemon, "POST", f"/exec/{created['body']['Id']}/start", {})["body"]
    return output["stdout"] if isinstance(output, dict) and "stdout" in output else f"== error\n{output}"


def _published(container: Container) -> dict[str, str]:
    """Return what the host gets from each published port on which the stand-in listens."""
    answers = {}
    for port in _ports(container):
        for binding in (container["NetworkSettings"]["Ports"] or {}).get(f"{port}/tcp") or ():
            address = {"0.0.0.0": "127.0.0.1", "::": "::1"}.get(binding["HostIp"], binding["HostIp"])
            with contextlib.closing(http.client.HTTPConnection(address, int(binding["HostPort"]), 3)) as connection:
                try:
                    connection.request("GET", "/")
                    answers[f"{port} at {address}"] = str(connection.getresponse().status)
                except OSError, http.client.HTTPException:
                    answers[f"{port} at {address}"] = "no answer"
    return answers


def _with_aliases(seen: dict[str, Any], found: dict[str, Container], networks: list[dict[str, Any]]) -> dict[str, Any]:
    """Replace what depends on the order in which Compose creates networks and starts containers."""
    aliases = {}
    for network in networks:
        for config in network["IPAM"]["Config"] or ():
            aliases[config["Subnet"]] = f"<subnet-of-{network['Name']}>"
            aliases[config.get("Gateway")] = f"<Gateway-of-{network['Name']}>"
    for name, container in found.items():
        for network, endpoint in container["NetworkSettings"]["Networks"].items():
            for key in _ADDRESS_KEYS:
                owner = network if "Gateway" in key else f"{name}-on-{network}"
                aliases[endpoint.get(key)] = f"<{key}-of-{owner}>"
    pattern = "|".join(map(re.escape, sorted(filter(None, aliases), key=len, reverse=True))) or "$^"
    text = re.sub(rf"(?:(?<=\\[nt])|(?<![\w.]))({pattern})(?!\w)", lambda match: aliases[match[1]], json.dumps(seen))
    return dict(json.loads(text))
