"""The page of `replay report` and `replay serve`, tested with a browser if there is one."""

from __future__ import annotations

import contextlib
import http.client
import json
import re
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from replay.explain.explanation import Failure
from replay.report.page import page
from replay.report.page_data import Lane, Mark, PageData
from replay.report.serve import CLIENTS_MAX
from tests.support.clients.browser import CHROMIUM, Browser
from tests.unit.replay.conftest import Replay

needs_browser = pytest.mark.skipif(CHROMIUM is None, reason="the Debian package chromium is not installed")


@pytest.fixture
def browser(tmp_path: Path) -> Iterator[Browser]:
    with Browser(tmp_path / "profile") as browser:
        yield browser
        assert browser.errors == []


@pytest.fixture
def report(replay: Replay, tmp_path: Path) -> Path:
    target = tmp_path / "report.html"
    assert replay("report", "-o", str(target)) == f"report: {target}\n"
    return target


def test_the_page_is_one_self_contained_file(report: Path) -> None:
    html = report.read_text()
    assert not re.findall(r"(?:src|href)\s*=\s*\"(?!#)|@import|url\(|https?://", html)
    assert "default-src 'none'" in html


@needs_browser
def test_the_page_shows_the_state_at_an_event_and_its_cause(report: Path, replay: Replay, browser: Browser) -> None:
    exited = replay.lines("log", "--name", "container.exited", "--object", "web")[0]["position"]
    browser.open(f"file://{report}#@{exited}")
    state = browser.text("#state")
    assert "web exited image busybox" in state
    assert "lone running image busybox · address 172.17.0.2" in state
    assert "bridge ready driver bridge · subnet 172.17.0.0/16" in state
    output = browser.text("#event")
    assert "web exited with 143, SIGTERM" in output
    assert "who the engine asked by uid 1000, by /usr/bin/docker" in output
    assert "asked to stop with SIGTERM" in output


@needs_browser
def test_at_the_end_what_was_removed_is_gone(report: Path, browser: Browser) -> None:
    browser.open(f"file://{report}")
    state = browser.text("#state")
    assert "web" not in state.split()
    assert "job exited" in state


@needs_browser
@pytest.mark.parametrize("width", [390, 800, 1400])
def test_a_person_clicks_through_the_page(report: Path, browser: Browser, width: int) -> None:
    """What went wrong leads to its moment; a filter keeps it; the keyboard moves it; nothing sticks out at the side."""
    browser.open(f"file://{report}", width=width)
    assert browser.run("document.documentElement.scrollWidth") == width
    assert "job ran out of memory" in browser.text("#failures")
    assert "web" not in browser.text("#failures").split(), "it was stopped by a person"
    browser.click("#failures a")
    assert browser.text("#event").startswith("job exited with 137, SIGKILL, out of memory job ran out of memory")
    moment, address = browser.text("#moment"), browser.run("location.hash")

    browser.click("#object")
    browser.type("backend")
    assert "job" not in browser.text("#state").split()
    browser.press("Backspace", len("backend"))
    assert (browser.text("#moment"), browser.run("location.hash")) == (moment, address)

    browser.run("document.querySelector('#chart').focus()")
    browser.press("ArrowLeft")
    assert browser.run("location.hash") != address
    browser.press("ArrowRight")
    assert browser.run("location.hash") == address
    browser.click("#back")
    assert browser.run("location.hash") != address
    assert browser.run("document.documentElement.scrollWidth") == width


@needs_browser
def test_everything_has_a_name_for_screen_readers(report: Path, browser: Browser) -> None:
    browser.open(f"file://{report}")
    nameless = (
        "[...document.querySelectorAll('button, select, input, a')].filter((one) => !(one.innerText.trim()"
        "|| one.getAttribute('aria-label') || one.closest('label'))).map((one) => one.outerHTML)"
    )
    assert browser.run(nameless) == []
    assert "data no longer used" in browser.run("document.querySelector('#slider').getAttribute('aria-valuetext')")


@needs_browser
def test_twenty_thousand_events_open_and_move_at_once(tmp_path: Path, browser: Browser) -> None:
    """A thousand containers. The bounds are generous: a page that draws everything at each step takes minutes."""
    marks = tuple(
        Mark(
            position=number + 1, time_ms=1e12 + number * 1e3, lane=number % 1000, name="container.started",
            sentence="started", actor=0, correlation=str(number), cause=number, asked="", status="running",
            says=(("image", "busybox"),), ended=False, bad=number % 97 == 0,
        )
        for number in range(20_000)
    )  # fmt: skip
    lanes = tuple(Lane(stream=f"container:{lane}", kind="container", label=f"job-{lane}") for lane in range(1000))
    html = tmp_path / "many.html"
    html.write_text(page(PageData(lanes=lanes, actors=("root",), marks=marks, head=20_000, cut=0)))
    assert browser.open(f"file://{html}") < 10
    started = time.monotonic()
    browser.press("ArrowLeft", 50)
    assert time.monotonic() - started < 20
    assert browser.run("location.hash") == f"#@{20_000 - 50}"


@needs_browser
def test_text_from_the_log_is_never_markup(tmp_path: Path, browser: Browser) -> None:
    evil = "</script><img id='evil' src=x onerror='document.title=1'>"
    mark = Mark(
        position=1, time_ms=1.0, lane=0, name=evil, sentence=evil, actor=0, correlation=evil, cause=0, asked=evil,
        status=evil, says=((evil, evil),), ended=False,
    )  # fmt: skip
    lane = Lane(stream="container:x", kind="container", label=evil, names=[evil])
    html = tmp_path / "evil.html"
    failures = (Failure(position=1, time_ms=1.0, since_ms=1.0, text=evil),)
    picture = PageData(lanes=(lane,), actors=(evil,), marks=(mark,), head=1, cut=0, host=evil, failures=failures)
    html.write_text(page(picture))
    browser.open(f"file://{html}#@1")
    assert browser.run("document.querySelectorAll('img').length") == 0
    for place in ("#host", "#failures", "#event", "#state"):
        assert "<img id='evil'" in browser.text(place)


def test_a_partial_report_begins_with_the_earlier_state(replay: Replay) -> None:
    html = replay("report", "--since", str(replay.marks["web runs"] + 1), "--events", "5", "-o", "-")
    data = json.loads(re.findall(r'id="data" type="application/json">(.*?)</script>', html)[0])
    assert 0 < len(data["marks"]) <= 5
    assert data["cut"] > 0
    assert "web" in {lane["label"] for lane in data["lanes"]}


def test_export_gives_every_event_as_a_line(replay: Replay, tmp_path: Path) -> None:
    target = tmp_path / "events.jsonl"
    replay("export", "-o", str(target))
    lines = [json.loads(line) for line in target.read_text().splitlines()]
    assert lines == replay.lines("log")
    assert replay("export", "--since", "3", "--until", "7").count("\n") == 5


def test_serve_shows_new_events_and_refuses_other_host_names(story: tuple[Path, dict[str, int]]) -> None:
    command = [sys.executable, "-m", "replay", "--log", str(story[0]), "serve", "--port", "0"]
    process = subprocess.Popen(command, stdout=subprocess.PIPE, text=True)
    try:
        assert process.stdout is not None
        address, password = process.stdout.readline().split("/")[2:4]
        connection = http.client.HTTPConnection(address, timeout=30)

        def get(path: str, **headers: str) -> tuple[int, bytes]:
            connection.request("GET", f"/{password}{path}", headers=headers)
            answer = connection.getresponse()
            body = answer.read()
            connection.close()
            return answer.status, body

        assert b"Replay" in get("/")[1]
        head = json.loads(get("/data?after=0")[1])["head"]
        assert json.loads(get("/data?after=30")[1])["marks"][0]["position"] > 30
        assert json.loads(get(f"/data?after={head}")[1])["marks"] == []
        assert get("/elsewhere")[0] == 404
        assert get("/", Host="elsewhere.example")[0] == 403
        with contextlib.ExitStack() as stack:  # silent strangers do not lock the user out
            for _ in range(CLIENTS_MAX + 10):
                stack.enter_context(socket.create_connection((connection.host, connection.port)))
            assert get("/data")[0] == 200
        with pytest.raises(ConnectionError):
            get("/data", First="a" * 50_000, Second="a" * 50_000)
        connection.close()
        password = "guess"
        assert get("/data")[0] == 403
    finally:
        process.kill()
        process.wait(10)
