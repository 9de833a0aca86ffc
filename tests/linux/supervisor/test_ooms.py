"""The supervisor's detection of containers without memory, on version 2, with ordinary files instead of the kernel's.
Version 1 cannot be imitated; tests/e2e/api/test_events.py tests it with real containers."""

from pathlib import Path

import pytest

from engine.drivers.linux.supervisor.loop import Loop
from engine.drivers.linux.supervisor.server.ooms import OomWatcher
from engine.drivers.linux.supervisor.server.tracked_process import Process


class Watched:
    """One supervisor's watch, with cgroups that are ordinary folders."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.loop = Loop()
        self.told: list[tuple[str, int]] = []
        self.ooms = OomWatcher(self.loop, lambda process, count: self.told.append((process.id, count)))
        self.pids = iter(range(100, 200))

    def kills(self, name: str, count: int, others: int = 0) -> None:
        text = f"low 0\nhigh {others}\nmax 7\noom {count}\noom_kill {count}\noom_group_kill 0\n"
        (self.folder / name).write_text(text)

    def process(self, name: str) -> Process:
        process = Process(name, "", 1, {})
        process.pid = next(self.pids)
        process.group = {"oom": str(self.folder / name)}
        return process


@pytest.fixture
def watched(tmp_path: Path) -> Watched:
    return Watched(tmp_path)


def test_each_oom_kill_is_reported_once_and_other_events_are_not(watched: Watched) -> None:
    """`high` and `max` change the same file."""
    for name in ("web", "db"):
        watched.kills(name, 0)
        watched.ooms.watch(watched.process(name))
    watched.kills("web", 0, others=3)
    watched.loop.run_once(0)
    assert watched.told == []
    for web, db in ((1, 0), (1, 2)):
        watched.kills("web", web)
        watched.kills("db", db)
        watched.loop.run_once(0)
    assert watched.told == [("web", 1), ("db", 2)]


def test_kills_before_the_watch_are_reported_and_none_after_it(watched: Watched) -> None:
    watched.kills("web", 1)
    process = watched.process("web")
    watched.ooms.watch(process)
    assert watched.told == [("web", 1)]
    assert watched.ooms.count(process) == 1
    watched.ooms.forget(process)
    watched.kills("web", 2)
    watched.loop.run_once(0)
    assert watched.told == [("web", 1)]


def test_a_cgroup_that_cannot_be_watched_is_ignored(watched: Watched) -> None:
    """If the kernel lacks the controller, the container runs anyway."""
    watched.ooms.watch(watched.process("nowhere"))
    watched.loop.run_once(0)
    assert watched.told == []
