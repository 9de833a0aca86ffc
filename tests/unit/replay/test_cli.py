"""The output of `replay` for a short history in a copied file, for users and as JSON."""

import base64
import fcntl
import json
import os
import shutil
import signal
import sqlite3
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest
import trio

from engine.aggregates import volume
from engine.aggregates.catalog import ALL_DECIDERS
from engine.eventlog.codec import EventCodec
from engine.eventlog.write.application import Application
from engine.lib.gocompat.rfc3339 import fixed_time_of
from replay.cli.main import main
from replay.log.reader import LogReader
from tests.deadlines import DEADLINE_S
from tests.support.checkout import ROOT, python_as_nobody
from tests.support.models.counter import CAUSE, COUNTER, Add, SteppingClock, counters
from tests.support.models.story import BACKEND, JOB, LONE, SECRET, WEB, Teller
from tests.unit.replay.conftest import Replay


def test_log_prints_all_events_in_order(replay: Replay) -> None:
    events = replay.lines("log")
    assert [event["position"] for event in events] == list(range(1, replay.marks["end"] + 1))
    created = next(event for event in events if event["name"] == "container.created")
    assert created["stream"] == f"container:{WEB}"
    assert created["actor"].startswith("uid=1000")
    assert created["data"]["config"]["Cmd"] == ["httpd", "-f"]
    text = replay("log", "--all")
    assert len(text.splitlines()) == replay.marks["end"]
    assert "created as 'web' from busybox" in text


def test_log_leaves_out_the_bookkeeping_unless_asked(replay: Replay) -> None:
    text = replay("log")
    assert "asked to stop  by user 1000" in text
    assert not any(word in text for word in ("reactor", "released", "uid", WEB))
    assert len(replay("log", "-n", "3").splitlines()) == 3


def test_log_filters_by_object_actor_name_time_and_number(replay: Replay) -> None:
    assert {event["name"] for event in replay.lines("log", "--object", "web")} >= {
        "container.created",
        "name.reserved",
        "ports.reserved",
        "network.endpoint_allocated",
        "volume.referenced",
    }
    assert not any(JOB in json.dumps(event) for event in replay.lines("log", "--object", "web"))
    assert {event["actor"] for event in replay.lines("log", "--actor", "reactor:networking")} == {"reactor:networking"}
    assert replay.lines("log", "--actor", "uid=1000")
    assert not replay.lines("log", "--actor", "uid=100")
    assert len(replay.lines("log", "--name", "container.exited")) == 2
    assert [event["position"] for event in replay.lines("log", "-n", "3")][-1] == replay.marks["end"]
    assert len(replay.lines("log", "-n", "3")) == 3
    middle = replay.lines("log", "--since", "@11", "--until", "@13")
    assert [event["position"] for event in middle] == [11, 12, 13]
    by_time = replay.lines("log", "--since", middle[0]["time"], "--until", middle[-1]["time"])
    assert [event["position"] for event in by_time] == [11, 12, 13]
    assert replay.lines("log", "--until", "2000-01-01") == []
    correlation = middle[0]["correlation"]
    assert {event["correlation"] for event in replay.lines("log", "--correlation", correlation)} == {correlation}


def test_show_finds_an_object_by_id_prefix_or_name_also_after_its_removal(replay: Replay) -> None:
    for word in (WEB, WEB[:6], "web", "/web", f"container:{WEB}", "container:web"):
        detail = replay.json("show", word)
        assert detail["stream"] == f"container:{WEB}"
        assert detail["ended"] is True
        assert [event["name"] for event in detail["events"]][-1] == "container.removed"
    assert replay.json("show", "busybox")["state"]["platform"]["architecture"] == "amd64"
    assert replay.json("show", "backend")["stream"] == f"network:{BACKEND}"
    assert replay.json("show", "data")["stream"] == "volume:data"
    assert "stopped, as asked" in replay("show", "web")


def test_an_unknown_or_ambiguous_object_exits_with_1(replay: Replay) -> None:
    replay("show", "nobody")
    assert (replay.code, "nobody" in replay.complaint) == (1, True)
    replay("show", "4f")
    assert replay.code == 1
    assert "2 ids" in replay.complaint


def test_at_shows_the_docker_output_of_that_time(replay: Replay) -> None:
    assert "NAMES" in replay("at", "@0", "ps", "-a")
    then = replay("at", f"@{replay.marks['web runs']}", "ps")
    assert "0.0.0.0:8080->80/tcp" in then
    assert "Up 2 seconds" in then
    running = replay.json("at", str(replay.marks["all ran"]), "ps")
    assert {container["name"] for container in running} == {"web", "lone"}
    everything = replay("at", str(replay.marks["all ran"]), "ps", "-a")
    assert "Exited (137)" in everything
    assert [state["name"] for state in replay.json("at", "now", "ps")] == ["lone"]
    assert "busybox" in replay("at", "now", "images")
    assert "172.18.0.0/16" in replay("at", "now", "networks")
    assert "data" in replay("at", "now", "volumes")
    assert replay.json("at", "@1", "networks") == []


def test_at_inspect_shows_the_state_at_a_position_or_time(replay: Replay) -> None:
    position = replay.marks["web runs"]
    state = replay.json("at", f"@{position}", "inspect", "web")
    assert (state["status"], state["pid"]) == ("running", 4711)
    time = replay.lines("log", "--since", f"@{position}", "--until", f"@{position}")[0]["time"]
    assert replay.json("at", time, "inspect", "web") == state
    assert replay.json("at", "now", "inspect", LONE)["status"] == "running"
    replay("at", f"@{position}", "inspect", "job")
    assert replay.code == 1, "it did not exist yet"


def test_diff_lists_added_removed_and_changed_objects(replay: Replay) -> None:
    changes = replay.json("diff", f"@{replay.marks['web runs']}", "now")
    kinds = {change["stream"]: change["kind"] for change in changes}
    assert kinds[f"container:{WEB}"] == "removed"
    assert kinds[f"container:{LONE}"] == "added"
    first = replay.json("diff", f"@{replay.marks['web runs'] - 1}", f"@{replay.marks['web runs']}")
    assert [change["stream"] for change in first] == [f"container:{WEB}"]
    fields = {field["path"]: (field["before"], field["after"]) for field in first[0]["fields"]}
    assert fields["status"] == ("starting", "running")
    assert fields["pid"] == (0, 4711)
    assert "nothing changed" in replay("diff", "now", "now")
    replay("diff", "now", "@1")
    assert replay.code == 2


def test_why_names_who_asked_and_why_it_ended(replay: Replay) -> None:
    short = replay("why", "web")
    assert short.startswith("User 1000 stopped web on 14 November 2023 at ")
    assert len(short.splitlines()) < 10
    everything = replay("why", "--all", "web")
    assert everything.startswith(short.partition("  more ")[0])
    assert "uid 1000, by /usr/bin/docker (pid 412)" in everything
    assert "reserved for container 4f5eaaaaaaaa: 8080 to 80/tcp" in everything
    assert replay.json("why", "job")["verdict"].startswith("job ran out of memory on ")
    assert replay.json("why", "lone")["verdict"].startswith(
        "lone was running when the log ends, on 14 November 2023 at "
    )
    story = replay.json("why", "web")
    assert next(step["asked_by"].split()[0] for step in story["steps"]) == "uid=1000"


@pytest.mark.parametrize(
    "question", [["log"], ["show", "web"], ["at", "20", "inspect", "web"], ["why", "web"], ["diff", "@0", "now"]]
)
def test_encrypted_values_are_never_printed(replay: Replay, question: list[str]) -> None:
    for text in (replay(*question), replay(*question, "--json")):
        assert SECRET.decode() not in text
        assert base64.b64encode(SECRET).decode() not in text
    assert "<sealed>" in replay("show", "web")


def test_verify_passes_prints_the_head_and_finds_a_flipped_byte(replay: Replay, tmp_path: Path) -> None:
    report = replay.json("verify")
    assert report["whole"] is True
    assert replay.code == 0
    head = f"{report['position']}:{report['seal']}"
    replay("verify", "--expect", head)
    assert replay.code == 0
    damaged = tmp_path / "events.db"
    content = bytearray(replay.path.read_bytes())
    content[content.index(b"httpd")] ^= 1
    damaged.write_bytes(content)
    assert main(["--log", str(damaged), "verify"]) == 1
    assert main(["--log", str(damaged), "verify", "--json"]) == 1


def test_errors_are_reported_in_one_line(replay: Replay, tmp_path: Path, capsys) -> None:
    assert main(["--log", str(tmp_path / "nothing.db"), "log"]) == 2
    (tmp_path / "noise.db").write_bytes(b"noise" * 5000)
    assert main(["--log", str(tmp_path / "noise.db"), "log"]) == 2
    replay("at", "yesterday evening", "ps")
    assert replay.code == 2
    assert "yesterday evening" in replay.complaint
    replay("at", "@4711", "ps")
    assert replay.code == 2


@pytest.fixture
def public_folder() -> Iterator[Path]:
    """A folder that any user can enter. Each pytest that starts closes the parent of `tmp_path` again."""
    with tempfile.TemporaryDirectory() as folder:
        os.chmod(folder, 0o755)
        yield Path(folder)


def test_nothing_is_left_beside_the_log_and_a_read_only_directory_is_enough(
    replay: Replay, public_folder: Path
) -> None:
    path = public_folder / "shelf" / "events.db"
    path.parent.mkdir()
    shutil.copyfile(replay.path, path)
    path.chmod(0o444)
    path.parent.chmod(0o555)
    environment = {**os.environ, "COLUMNS": "200"}
    python = python_as_nobody() if os.getuid() == 0 else [sys.executable]
    command = [*python, "-m", "replay", "--log", str(path), "at", "now", "ps"]
    result = subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True)
    assert (result.returncode, result.stderr.count("\n")) == (0, 1)
    assert "the log ends on 14 November 2023" in result.stderr
    assert "lone" in result.stdout
    assert [entry.name for entry in path.parent.iterdir()] == ["events.db"]


@pytest.mark.root
def test_a_user_who_may_not_read_the_log_gets_one_line(tmp_path: Path) -> None:
    path = tmp_path / "closed" / "events.db"
    path.parent.mkdir(mode=0o700)
    path.touch()
    command = [*python_as_nobody(), "-m", "replay", "--log", str(path), "why", "web"]
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    assert result.returncode == 2
    assert result.stderr == f"replay: {path} is readable only by root: use sudo, or --log with a copy\n"


async def test_the_log_of_a_running_engine_is_read_with_its_wal(tmp_path: Path) -> None:
    codec = EventCodec(COUNTER.events)
    async with counters(tmp_path).running() as application:
        await application.execute(Add(name="a", amount=5), cause=CAUSE)
        with LogReader(tmp_path / "events.db", codec) as reader:
            assert reader.head == 5
        copied = tmp_path / "copied"
        copied.mkdir()
        for name in ("events.db", "events.db-wal"):
            shutil.copyfile(tmp_path / name, copied / name)
        with LogReader(copied / "events.db", codec) as reader:
            assert reader.head == 5
        assert sorted(path.name for path in copied.iterdir()) == ["events.db", "events.db-wal"]


def test_an_event_of_a_newer_engine_is_shown_as_it_was_stored(replay: Replay, tmp_path: Path) -> None:
    path = tmp_path / "events.db"
    shutil.copyfile(replay.path, path)
    with sqlite3.connect(path) as database:
        database.execute("UPDATE stored_events SET topic = 'container.teleported@1' WHERE rowid = 35")
    database.close()
    newer = Replay(path, {}, replay._capsys)
    events = newer.lines("log")
    assert events[34]["name"] == "container.teleported"
    assert "teleported" in newer("log")


def test_the_events_of_an_impossible_history_are_still_listed(replay: Replay, tmp_path: Path) -> None:
    path = tmp_path / "events.db"
    shutil.copyfile(replay.path, path)
    with sqlite3.connect(path) as database:
        database.execute("UPDATE stored_events SET topic = 'container.paused@1' WHERE rowid = 35")
    database.close()
    broken = Replay(path, {}, replay._capsys)
    assert len(broken.lines("log")) == replay.marks["end"]
    broken("show", "web")
    assert (broken.code, "position 35" in broken.complaint) == (2, True)


async def test_follow_prints_what_a_running_engine_appends(tmp_path: Path) -> None:
    command = [sys.executable, "-u", "-m", "replay", "--log", str(tmp_path), "log", "--follow", "--json"]
    root = Path(__file__).parents[3]
    clock = SteppingClock()
    application = Application(tmp_path, deciders=ALL_DECIDERS, clock=clock)
    async with application.running():
        teller = Teller(application, clock)
        await teller.user(create_volume("one"))
        # Processes in the background ignore interrupts, and so do their children unless they set a handler.
        heeding = partial(signal.signal, signal.SIGINT, signal.default_int_handler)
        process = subprocess.Popen(command, cwd=root, stdout=subprocess.PIPE, text=True, preexec_fn=heeding)
        assert process.stdout is not None
        try:
            with trio.fail_after(2 * DEADLINE_S):
                first = json.loads(await trio.to_thread.run_sync(process.stdout.readline))
                assert first["stream"] == "volume:one"
                await teller.user(create_volume("two"))
                second = json.loads(await trio.to_thread.run_sync(process.stdout.readline))
                assert second["stream"] == "volume:two"
        finally:
            process.send_signal(signal.SIGINT)
            process.wait(DEADLINE_S)
    assert process.returncode == 130


def test_times_are_printed_with_all_their_nanoseconds() -> None:
    assert fixed_time_of(1_700_000_000_000_000_001) == "2023-11-14T22:13:20.000000001Z"


def create_volume(name: str) -> volume.CreateVolume:
    return volume.CreateVolume(name=name, at=1, driver="local", options={}, labels={}, anonymous=False)


def test_networks_and_volumes_are_explained(replay: Replay) -> None:
    network, volume = replay.json("why", BACKEND[:12]), replay.json("why", "data")
    assert (network["stream"], volume["stream"]) == (f"network:{BACKEND}", "volume:data")
    assert network["verdict"].startswith("Network backend exists: user 1000 created it ")
    assert volume["verdict"].startswith("Volume data exists: user 1000 created it ")


def test_a_missing_log_is_named_in_the_error(replay: Replay) -> None:
    replay("--log", "/nowhere/events.db", "why", "web")
    assert replay.code == 2
    assert "there is no log at /nowhere/events.db: specify the log" in replay.complaint


def test_a_completion_is_printed(replay: Replay) -> None:
    assert "_shtab_replay" in replay("completion", "bash")


def test_why_without_an_object_says_what_went_wrong(replay: Replay) -> None:
    """In a copy, the 24 hours end with the log, and the present is unknown."""
    heading, *lines = replay("why").splitlines()
    assert heading.startswith("The log ends on 14 November 2023 at ")
    assert heading.endswith("; before that:")
    assert any("job ran out of memory" in line for line in lines)


def test_the_proposed_command_names_the_same_log(replay: Replay) -> None:
    assert f"replay --log {replay.path} why --all web\n" in replay("why", "web")
    assert "why --all" not in replay("why", "--all", "web")


def test_failures_since_a_moment_are_listed(replay: Replay) -> None:
    assert "job ran out of memory" in replay("why", "--since", "@1")
    assert replay("why", "--since", f"@{replay.marks['end']}").endswith(
        f"nothing went wrong since @{replay.marks['end']}.\n"
    )
    assert (replay("why", "--since", "@1", "web"), replay.code) == ("", 2)


def test_a_copied_log_is_not_described_as_the_present_state(replay: Replay) -> None:
    assert "Up 3 years" not in (listed := replay("at", "now", "ps"))
    assert "lone" in listed
    assert replay.complaint.startswith("replay: the log ends on 14 November 2023 at ")
    assert "log ends" in replay("why", "data")


def test_the_command_is_shown_if_the_output_is_not_in_the_copy(replay: Replay) -> None:
    facts = replay.json("why", "web")["facts"]
    assert facts["last output"] == "its output is not in this copy"
    assert facts["command"] == "httpd -f"


@pytest.mark.parametrize(
    ("moment", "complaint"), [("2023-11-14T20:00Z", "the log begins on 14 Nov"), ("10m ago", "the log ends on 14 Nov")]
)
def test_a_moment_that_the_log_does_not_cover_is_refused(replay: Replay, moment: str, complaint: str) -> None:
    for question in (("at", moment, "ps"), ("diff", moment, moment)):
        assert replay(*question) == ""
        assert (replay.code, complaint in replay.complaint) == (2, True)


def test_a_comparison_with_a_time_before_the_log_begins_with_the_log(replay: Replay) -> None:
    assert "lone" in replay("diff", "2023-11-14T20:00Z", "now")
    assert (replay.code, replay.complaint.startswith("the log begins on 14 Nov")) == (0, True)


def test_the_log_of_a_running_engine_is_described_as_the_present_state(replay: Replay, tmp_path: Path) -> None:
    path = Path(shutil.copy(replay.path, tmp_path / "events.db"))
    with (tmp_path / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        growing = Replay(path, {}, replay._capsys)
        assert growing("why") == "Nothing went wrong in the last 24 hours.\n"
        assert growing("why", "lone").startswith("lone has been running since 14 November 2023 at ")
    assert growing("why", "lone").startswith("lone was running when the log ends")


@pytest.mark.parametrize("arguments", [("log", "--limit=-1"), ("report", "--events=-1")])
def test_a_negative_number_of_events_is_refused(replay: Replay, arguments: tuple[str, ...]) -> None:
    with pytest.raises(SystemExit, match="2"):
        replay(*arguments)


@pytest.mark.slow
@pytest.mark.parametrize(
    "command",
    [
        *("why web", "why job", "why busybox", "log", "log --all", "show web", "blame web", "verify", "export"),
        *("at now images", "at now inspect lone", "diff @10 now", "sql select+count(*)+from+events", "completion bash"),
    ],
)
def test_a_command_prints_the_same_with_lazy_imports(replay: Replay, command: str) -> None:
    """The entry point makes all imports lazy, which the tests that call `main` do not."""
    arguments = [word.replace("+", " ") for word in command.split()]
    done = subprocess.run(
        [sys.executable, "-m", "replay", "--log", replay.path, *arguments], cwd=ROOT, capture_output=True, text=True
    )
    assert (done.stdout, done.returncode) == (replay(*arguments), 0), done.stderr
