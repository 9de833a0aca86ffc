"""Measures an old and full host: `python -m benchmarks.aged_host FOLDER [events] [images]`, as root.

The engine starts on a copy of the log in the folder, which is first written as by `long_history` if it is missing.
It gets 5,000 images of eight layers, with 2,000 stopped containers, 1,000 removals that undo keeps, and 500 volumes.
All figures are CPU time or bytes, so other work on the machine changes them little. Asserts nothing.

A ping runs beside each request. The most CPU time that the event loop used while one ping waited is an upper bound for
its longest step.
"""

from __future__ import annotations

import json
import os
import sys
import threading
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

import trio

from benchmarks.comparison.disk import Disk
from benchmarks.comparison.engines import ROOT, Engine, ishmael, running_engine
from benchmarks.comparison.measures import concurrently
from benchmarks.long_history import build, show
from engine.eventlog.write.application import LogOptions
from tests.support.images import image_of, layer_of

IDLE_S = 30
EXECS = 20
EXECS_A_DAY = 2880
EVENTS_AN_EXEC = 5


def cpu_ms(pid: int, *, children: bool = False) -> float:
    """Return the CPU time of a process, or that of the children that it has waited for."""
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return sum(map(int, fields[13:15] if children else fields[11:13])) * 1000 / os.sysconf("SC_CLK_TCK")


def loop_cpu_ms(pid: int) -> float:
    return int(Path(f"/proc/{pid}/task/{pid}/schedstat").read_text().split()[0]) / 1e6


def measure(engine: Engine, what: str, request: Callable[[], object]) -> None:
    """Show the CPU time of a request, which includes that of the pings, and the bound for its longest step."""
    pid, done, waits = engine.api.server_pid(), threading.Event(), [0.0]

    def ping() -> None:
        while not done.is_set():
            before = loop_cpu_ms(pid)
            engine.api.request("GET", "/_ping")
            waits.append(loop_cpu_ms(pid) - before)
            done.wait(0.02)

    pinger = threading.Thread(target=ping)
    before = cpu_ms(pid) + cpu_ms(pid, children=True)
    pinger.start()
    try:
        request()
    finally:
        done.set()
        pinger.join()
    show(what, cpu_ms(pid) + cpu_ms(pid, children=True) - before, f"ms CPU, no step over {max(waits):.0f} ms")


def fill(engine: Engine, images: int) -> None:
    api = engine.api
    layers = [layer_of({f"file-{number}": b"x"}) for number in range(8)]
    api.follow("/images/load", image_of(*layers, compress="none").docker_archive("base:1"))
    for first in range(0, images, 250):
        numbers = range(first, min(first + 250, images))
        manifest, files = [], {f"{index}.tar": layer for index, layer in enumerate(layers)}
        for number in numbers:
            files[f"{number}.json"] = image_of(*layers, compress="none", Labels={"number": str(number)}).config
            names = [f"{index}.tar" for index in range(len(layers))]
            manifest.append({"Config": f"{number}.json", "RepoTags": [f"image-{number}:1"], "Layers": names})
        api.follow("/images/load", layer_of({**files, "manifest.json": json.dumps(manifest).encode()}))
    concurrently(lambda: api.create("true"), images * 2 // 5)
    concurrently(lambda: api.remove(api.create("true")), images // 5)
    concurrently(lambda: api.request("POST", "/volumes/create", {}), images // 10)


def measure_requests(engine: Engine) -> None:
    api = engine.api
    measure(engine, "create and remove a name of every night", lambda: api.remove(api.create("true", name="nightly")))
    young = api.create("true")
    measure(engine, "why of a new container", partial(api.request, "GET", "/why", object=young))
    measure(engine, "why of a container that runs daily", partial(api.request, "GET", "/why", object="resident"))
    for path in ("/images/json", "/containers/json", "/volumes", "/system/df", "/undo", "/drift"):
        measure(engine, f"GET {path}", partial(api.request, "GET", path, all="1"))
    measure(engine, "remove an image", partial(api.request, "DELETE", "/images/image-0:1"))
    dry_run = json.dumps({"dangling": ["false"], "dry-run": ["true"]})
    measure(engine, "image prune --all --dry-run", partial(api.request, "POST", "/images/prune", filters=dry_run))


def measure_rest(engine: Engine, disk: Disk) -> None:
    engine.stop()  # This saves what the requests have changed.
    engine.start()
    api, pid = engine.api, engine.api.server_pid()
    time.sleep(60)  # The engine looks at its archive and its trash, and ext4 finishes its own writes.
    written, used_ms = disk.written_bytes(), cpu_ms(pid)
    time.sleep(IDLE_S)
    show("idle", (cpu_ms(pid) - used_ms) / IDLE_S, "thousandths of a core")
    show("  written", disk.written_bytes() - written, "bytes")

    container = api.start_idle()
    written = disk.written_bytes()
    for _ in range(EXECS):
        api.execute(container, "true")
        time.sleep(1)
        disk.written_bytes()  # Writes the page cache back, as the kernel would in a pause of 30 s.
    exec_bytes = (disk.written_bytes() - written) / EXECS
    written = disk.written_bytes()
    engine.stop()
    snapshot_bytes = disk.written_bytes() - written
    snapshots = EXECS_A_DAY * EVENTS_AN_EXEC / LogOptions().snapshot_events
    show("an exec every 30 s", (EXECS_A_DAY * exec_bytes + snapshots * snapshot_bytes) / 1e6, "MB a day")
    show("  of which snapshots", snapshots * snapshot_bytes / 1e6, "MB a day")

    engine.start()
    show("start after a stop", cpu_ms(api.server_pid()), "ms CPU")
    container = api.create("true")
    for number in range(LogOptions().snapshot_events // 4):  # Three events each, so that no snapshot is due yet.
        api.request("POST", f"/containers/{container}/rename", name=f"renamed-{number}")
    engine.kill()
    engine.start()
    show("start after kill -9, with a long tail", cpu_ms(api.server_pid()), "ms CPU")


def main() -> None:
    folder = Path(sys.argv[1])
    events, images = (int(word) for word in (*sys.argv[2:], *("1000000", "5000")[len(sys.argv) - 2 :]))
    if not (folder / "events.db").exists():
        folder.mkdir(parents=True, exist_ok=True)
        trio.run(build, folder, events, 0)
    with running_engine(ishmael("Ishmael", ROOT), folder.parent) as engine:
        disk = engine.move_to_own_disk(4 << 30, folder)
        fill(engine, images)
        engine.stop()
        engine.start()
        measure_requests(engine)
        measure_rest(engine, disk)


if __name__ == "__main__":
    main()
