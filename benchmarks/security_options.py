"""Measures what security options cost. As root: `python -m benchmarks.security_options OPTION...`, for example with
`egress=example.com:443,198.51.100.2:5201` or `userns=auto`. `--help` lists the settings.

One engine runs containers with and without the options in turns. A run is create, start, wait and remove of `true`,
through the API. Throughput is that of one TCP connection from a container's network to 198.51.100.2:5201 on another
host, which an egress list must allow.
"""

from __future__ import annotations

import argparse
import socket
import statistics
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

from tests.support.engine import Engine, running_engine
from tests.support.network.internet import socket_of
from tests.support.network.neighbour_host import OUTSIDE_ADDRESS, neighbour, standing_in

PORT = 5201
TRANSFER_S = 1.0
_CHUNK = bytes(1 << 20)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("options", nargs="+", metavar="OPTION", help="a value of --security-opt")
    parser.add_argument("--runs", type=int, default=100, help="of each variant")
    parser.add_argument("--transfers", type=int, default=7, help="of each variant; 0 leaves throughput out")
    parser.add_argument("--network", default="bridge", help="another name than bridge is created")
    parser.add_argument("--etc", type=Path, help="a folder that the engine sees as /etc, for subuid and subgid")
    arguments = parser.parse_args()
    with running_engine(etc=arguments.etc) as engine:
        if arguments.network != "bridge":
            engine.post("/networks/create", {"Name": arguments.network})
        create = partial(_create, engine, arguments.network)
        _compare("run", "ms", partial(_run_ms, engine, create), arguments.options, arguments.runs)
        with neighbour(engine) as outside:
            with standing_in(outside.name):
                server = socket.create_server((OUTSIDE_ADDRESS, PORT))
            with server:
                transfer = partial(_throughput_gbit, engine, create, server)
                _compare("throughput", "Gbit/s", transfer, arguments.options, arguments.transfers)


def _compare(name: str, unit: str, measure: Callable[[Sequence[str]], float], options: list[str], rounds: int) -> None:
    if rounds < 2:
        return
    # The first round starts the supervisor and the resolver.
    _, *samples = [(measure(()), measure(options)) for _ in range(rounds + 1)]
    medians = []
    for variant, values in zip(("without", "with"), zip(*samples, strict=True), strict=True):
        low, median, high = statistics.quantiles(values, n=4)
        medians.append(median)
        print(f"{name:<11}{variant:<8}{median:8.1f} {unit} (quartiles {low:.1f} to {high:.1f})")
    print(f"{name:<11}{'change':<8}{100 * (medians[1] / medians[0] - 1):+8.1f} %", flush=True)


def _create(engine: Engine, network: str, options: Sequence[str], *command: str) -> str:
    host = {"SecurityOpt": list(options), "NetworkMode": network}
    return str(engine.post("/containers/create", {"Image": "busybox", "Cmd": command, "HostConfig": host})["Id"])


def _run_ms(engine: Engine, create: Callable[..., str], options: Sequence[str]) -> float:
    time.sleep(0.1)  # The kernel and the engine clean up after the run before, which would be charged to this one.
    started_at = time.perf_counter()
    container_id = create(options, "true")
    engine.post(f"/containers/{container_id}/start")
    assert engine.post(f"/containers/{container_id}/wait")["StatusCode"] == 0
    engine.request("DELETE", f"/containers/{container_id}")
    return (time.perf_counter() - started_at) * 1e3


def _throughput_gbit(
    engine: Engine, create: Callable[..., str], server: socket.socket, options: Sequence[str]
) -> float:
    container_id = create(options, "sleep", "1000")
    engine.post(f"/containers/{container_id}/start")
    pid = engine.json(f"/containers/{container_id}/json")["State"]["Pid"]
    with socket_of(pid, socket.AF_INET, socket.SOCK_STREAM) as client, ThreadPoolExecutor(1) as thread:
        client.connect((OUTSIDE_ADDRESS, PORT))
        received = thread.submit(_discard, server.accept()[0])
        started_at = time.perf_counter()
        while time.perf_counter() - started_at < TRANSFER_S:
            client.sendall(_CHUNK)
        client.shutdown(socket.SHUT_WR)
        gbit = received.result() * 8 / (time.perf_counter() - started_at) / 1e9
    engine.request("DELETE", f"/containers/{container_id}?force=1")
    return gbit


def _discard(connection: socket.socket) -> int:
    """Read until the end, and return the number of bytes."""
    buffer = bytearray(len(_CHUNK))
    with connection:
        return sum(iter(partial(connection.recv_into, buffer), 0))


if __name__ == "__main__":
    main()
