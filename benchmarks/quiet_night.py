"""Measures a run of `docker upgrade --all` that finds no news: its time, and its requests to the registry.

Each project has one service, and every third has a pinned tag. Usage: `python -m benchmarks.quiet_night`, as root.
"""

import argparse
import io
import re
import time
from collections import Counter
from contextlib import redirect_stdout
from pathlib import Path

from engine.lib.removal import temporary_folder
from tests.support.upgrade.shared_host import ALICE, shared_host


def measure(count: int, folder: Path) -> str:
    with shared_host(folder) as host:
        host.publish("1.2.3", tag="1.2.3")
        for number in range(count):
            image = host.image if number % 3 else f"{host.image}:1.2.3"
            host.write(f"project{number}/compose.yaml", {"services": {"app": host.service(image=image)}})
            host.deploy(f"project{number}", uid=ALICE if number % 2 else 0)
        before = host.starts(), host.texts()
        log = folder / "access.log"
        offset = log.stat().st_size
        began_at = time.monotonic()
        output = host.night()
        seconds = time.monotonic() - began_at
        assert output.count("is up to date") == count, output
        assert (host.starts(), host.texts()) == before, "the night has started a container or sent a message"
        requests = Counter(re.findall(r'"(\w+ /v2/(?:app/\w+)?)', log.read_text()[offset:]))
    return f"{count} projects: {seconds:.1f} s, {requests.total()} requests: {dict(requests)}"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--projects", type=int, default=30)
    count = parser.parse_args().projects
    with temporary_folder("/var/tmp", "ishmael-bench-") as folder, redirect_stdout(io.StringIO()):
        result = measure(count, Path(folder))
    print(result)


if __name__ == "__main__":
    main()
