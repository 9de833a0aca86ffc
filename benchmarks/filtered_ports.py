"""Measures new connections to a published port: `python -m benchmarks.filtered_ports`, as root.

It compares `filter-published-ports` off and on, on a host with ufw. One thread plays both the client, in a neighbouring
namespace, and the server, in the container's. The kernel forwards the packets in that thread, so its CPU time has all
the work, and hardly depends on the machine's load.
"""

import json
import socket
import statistics
import struct
import time

from tests.support.network.echo import socket_in
from tests.support.network.neighbour_host import HOST_ADDRESS, standing_in
from tests.support.network.site import Site, new_site

CONNECTIONS, ROUNDS = 10_000, 7
_RESET_ON_CLOSE = struct.pack("ii", 1, 0)


def connect_many(site: Site) -> tuple[float, float]:
    """Return the connections in a second of the clock, and in a second of CPU time."""
    with socket_in(site.namespace_of("web")) as listener, standing_in(site.outside.rpartition("/")[2]):
        listener.bind(("", 80))
        listener.listen()
        began, began_cpu = time.monotonic(), time.thread_time()
        for _ in range(CONNECTIONS):
            with socket.socket() as client:
                client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _RESET_ON_CLOSE)
                client.connect((HOST_ADDRESS, 8080))
                connection, _ = listener.accept()
            connection.close()
        return CONNECTIONS / (time.monotonic() - began), CONNECTIONS / (time.thread_time() - began_cpu)


def main() -> None:
    samples: dict[bool, list[tuple[float, float]]] = {False: [], True: []}
    with new_site() as site:
        host = site.host
        config = host.root / "daemon.json"
        config.write_text("{}")
        host.flags = ("--config-file", str(config))
        site.run("ufw --force enable; ufw allow 8080/tcp")
        host.start()
        host.load_busybox()
        host.cli("run", "-d", "--stop-signal", "KILL", "--name", "web", "-p", "8080:80", "busybox", "sleep", "1000")
        for is_filtered in (False, True) * ROUNDS:
            config.write_text(json.dumps({"filter-published-ports": is_filtered}))
            host.restart()
            samples[is_filtered].append(connect_many(site))
    for is_filtered, rounds in samples.items():
        by_clock, by_cpu = zip(*rounds, strict=True)
        print(
            f"filter-published-ports={is_filtered}: {statistics.median(by_clock):,.0f} connections a second, "
            f"{statistics.median(by_cpu):,.0f} in a second of CPU time ({min(by_cpu):,.0f} to {max(by_cpu):,.0f})"
        )


if __name__ == "__main__":
    main()
