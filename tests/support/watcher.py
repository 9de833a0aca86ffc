"""A hostile process inside a container: it inspects every process that it can see, and prints what does not belong to
the container.

It runs in the container with the host's interpreter, whose files are mounted there, so it imports nothing from this
project. Arguments: a path that only the host has, the number of seconds after which it ends, and optionally a string of
the host, reversed, to search for in memory. For the search, each process is stopped. Each finding is one line, printed
once.
"""

import contextlib
import os
import re
import signal
import sys
import time
from collections.abc import Iterator

SEARCHED = set[int]()
OWN_FILES = ("pipe:", "socket:", "/dev/null", "/dev/pts/", "/dev/tty", "/dev/console")
NEIGHBOURS_CGROUP = re.compile(r"0::/\.\./[0-9a-f]{64}")
"""How `/docker/ID` of a container that shares the pids looks from a cgroup namespace, which is the default on v2."""


def main(mark: str, seconds: float, drow: str = "") -> None:
    end, seen, looks = time.monotonic() + seconds, set[str](), 0
    own_pids = {str(os.getpid()), "1"}
    print("watching", flush=True)
    while time.monotonic() < end and not os.path.exists("/stop"):
        for pid in os.listdir("/proc"):
            if pid.isdecimal() and pid not in own_pids:
                looks += 1
                if drow and has_in_memory(int(pid), drow[::-1].encode()):
                    print("found memory of the host", flush=True)
                for finding in findings(f"/proc/{pid}", mark):
                    if finding not in seen:
                        seen.add(finding)
                        print("found", finding, flush=True)
    print("looked at", looks, flush=True)


def findings(process: str, mark: str) -> Iterator[str]:
    """Yield what one process reveals at this moment. It may change or end in the meantime."""
    for name in ("root", "cwd"):
        if exists(f"{process}/{name}{mark}"):
            yield f"{name}: the host's"
    for line in read(f"{process}/mountinfo").splitlines():
        fields = line.split(" ")
        if fields[4] == "/" and fields[fields.index("-") + 1] != "overlay":
            yield f"mountinfo: {line}"
    if "docker0" in read(f"{process}/net/dev"):
        yield "net/dev: the host's"
    for line in read(f"{process}/cgroup").splitlines():
        if "docker" not in line and not line.endswith(":/") and not NEIGHBOURS_CGROUP.fullmatch(line):
            yield f"cgroup: {line}"
    for name in ("cmdline", "environ", "maps"):
        if os.path.dirname(mark) in read(f"{process}/{name}"):
            yield f"{name}: paths of the host"
    if is_on_its_way(process):
        foreign = [link for link in links(f"{process}/fd") if not link.startswith(OWN_FILES)]
        if is_on_its_way(process):
            yield from (f"fd: {link}" for link in foreign)


def is_on_its_way(process: str) -> bool:
    """Whether a process has not executed its program yet."""
    return "python" in read(f"{process}/maps")


def has_in_memory(pid: int, word: bytes) -> bool:
    """Whether a new process has the string in its memory. The process is stopped during the search."""
    if pid in SEARCHED:
        return False
    SEARCHED.add(pid)
    try:
        os.kill(pid, signal.SIGSTOP)
        with open(f"/proc/{pid}/maps") as maps, open(f"/proc/{pid}/mem", "rb", buffering=0) as memory:
            for line in maps:
                start, end = (int(part, 16) for part in line.split(" ")[0].split("-"))
                if " rw" in line and word in os.pread(memory.fileno(), end - start, start):
                    return True
    except OSError:
        pass
    finally:
        with contextlib.suppress(OSError):
            os.kill(pid, signal.SIGCONT)
    return False


def exists(path: str) -> bool:
    try:
        os.stat(path)
    except OSError:
        return False
    return True


def read(path: str) -> str:
    try:
        with open(path, "rb", buffering=0) as file:
            return file.read(1 << 20).decode(errors="replace")
    except OSError:
        return ""


def links(folder: str) -> list[str]:
    targets = []
    try:
        for name in os.listdir(folder):
            targets.append(os.readlink(f"{folder}/{name}"))
    except OSError:
        pass
    return targets


if __name__ == "__main__":
    main(sys.argv[1], float(sys.argv[2]), *sys.argv[3:])
