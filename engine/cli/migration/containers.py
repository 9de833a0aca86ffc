"""Stops and starts the containers of Docker or Ishmael in the order of their dependencies, through the API."""

from collections.abc import Awaitable, Callable, Collection, Iterator, Mapping
from graphlib import CycleError, TopologicalSorter

import httpx
import trio

from engine.aggregates.values.container.compose import SERVICE_LABEL, depends_on, project_of
from engine.aggregates.values.container.dependencies import Need
from engine.cli.migration.client import parse_response, say
from engine.cli.migration.docker_root import Document
from engine.cli.migration.records import by_absolute_path
from engine.config.daemon import DEPENDENCY_TIMEOUT_S, ConfigError

Containers = Mapping[str, Document]
"""The answers of `docker inspect`, by name."""
POLL_S = 0.5
TASK_LABEL = "com.docker.swarm.task"


async def inspect_all(client: httpx.AsyncClient) -> Containers:
    """Return all containers, except the tasks of a swarm."""
    rows = (await client.get("/containers/json?all=1")).raise_for_status().json()
    responses = [await client.get(f"/containers/{row['Id']}/json") for row in rows]
    documents = (parse_response(response) for response in responses if response.status_code != 404)
    return {document["Name"][1:]: document for document in documents if TASK_LABEL not in _labels(document)}


def running(containers: Containers) -> list[str]:
    return sorted(name for name, container in containers.items() if container["State"]["Running"])


def volume_mounts(container: Document) -> dict[str, str]:
    mounts = by_absolute_path({mount["Destination"]: mount for mount in container.get("Mounts") or ()})
    return {path: mount["Name"] for path, mount in mounts.items() if mount["Type"] == "volume"}


def addresses(container: Document) -> dict[str, list[str]]:
    """Return the addresses of a running container by the name of the network."""
    networks = container["NetworkSettings"]["Networks"] or {}
    return {
        name: [*filter(None, (endpoint["IPAddress"], endpoint["GlobalIPv6Address"]))]
        for name, endpoint in networks.items()
    }


def dependents(needs: Mapping[str, Collection[str]], names: Collection[str]) -> set[str]:
    """Return these names, and those of all containers that need one of them, directly or not."""
    found = set(names)
    while further := {name for name in needs if name not in found and found.intersection(needs[name])}:
        found |= further
    return found


def dependencies(containers: Containers) -> dict[str, dict[str, Need]]:
    """Return what each container needs from which others. A cycle is broken at one place."""
    graph = {name: dict(_declared(container, containers)) for name, container in containers.items()}
    while True:
        try:
            TopologicalSorter(graph).prepare()
        except CycleError as error:
            dependency, dependent, *_ = error.args[1]
            del graph[dependent][dependency]
        else:
            return graph


def _declared(container: Document, containers: Containers) -> Iterator[tuple[str, Need]]:
    host = container["HostConfig"]
    modes = (host.get(key) or "" for key in ("NetworkMode", "PidMode", "IpcMode"))
    references = {mode.removeprefix("container:") for mode in modes if mode.startswith("container:")}
    for key in ("VolumesFrom", "Links"):
        references |= {entry.partition(":")[0].removeprefix("/") for entry in host.get(key) or ()}
    project = project_of(_labels(container))
    services = depends_on(_labels(container))
    for name, other in containers.items():
        need = services.get(_labels(other).get(SERVICE_LABEL, ""))
        if need is not None and project and project_of(_labels(other)) == project:
            yield name, need
        elif name in references or other["Id"] in references:
            yield name, Need.STARTED


def _labels(container: Document) -> Mapping[str, str]:
    return container["Config"].get("Labels") or {}


async def stop(client: httpx.AsyncClient, containers: Containers) -> None:
    """Stop those that run, each with its own signal and timeout, and after its dependents. Raises ConfigError."""
    graph = dependencies(containers)

    async def stop_one(name: str) -> None:
        if containers[name]["State"]["Running"]:
            parse_response(await client.post(f"/containers/{name}/stop"))
            if containers[name]["HostConfig"]["AutoRemove"]:  # Docker answers before it has removed the container.
                await client.post(f"/containers/{containers[name]['Id']}/wait?condition=removed")
            say(f"container {name}: stopped")

    await _in_turn({name: [other for other in graph if name in graph[other]] for name in graph}, stop_one)


async def start(client: httpx.AsyncClient, names: Collection[str]) -> None:
    """Start those of the named containers that exist, each when its dependencies are ready. Raises ConfigError."""
    graph = dependencies(await inspect_all(client))

    async def start_one(name: str) -> None:
        if name not in names:
            return
        with trio.move_on_after(DEPENDENCY_TIMEOUT_S):
            for other, need in graph[name].items():
                await _until_ready(client, other, need)
        parse_response(await client.post(f"/containers/{name}/start"))
        say(f"container {name}: started")

    await _in_turn(graph, start_one)


def not_running(containers: Containers, names: Collection[str]) -> Iterator[str]:
    """Yield a sentence for each of the named containers that does not run."""
    for name in sorted(names):
        if name not in containers:
            yield f"container {name} ran before, and does not exist here"
        elif not (state := containers[name]["State"])["Running"] or state.get("Restarting"):
            yield f"container {name} ran before, and has exited with code {state['ExitCode']}"


async def _until_ready(client: httpx.AsyncClient, name: str, need: Need) -> None:
    while True:
        state = parse_response(await client.get(f"/containers/{name}/json"))["State"]
        is_starting = (state.get("Health") or {}).get("Status") == "starting"
        if not state["Running"] or not (need is Need.COMPLETED or (need is Need.HEALTHY and is_starting)):
            return
        await trio.sleep(POLL_S)


async def _in_turn(first: Mapping[str, Collection[str]], action: Callable[[str], Awaitable[None]]) -> None:
    """Run the action for each name, after those that come `first`. A failure does not hold up the others."""
    done = {name: trio.Event() for name in first}
    failures = []

    async def take_turn(name: str) -> None:
        for other in first[name]:
            await done[other].wait()
        try:
            await action(name)
        except (httpx.HTTPError, ValueError) as error:
            failures.append(f"container {name}: {error}")
        done[name].set()

    async with trio.open_nursery() as nursery:
        for name in first:
            nursery.start_soon(take_turn, name)
    if failures:
        raise ConfigError("; ".join(failures))
