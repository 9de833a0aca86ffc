"""The page of `replay report` and `replay serve`, tested with a browser if there is one."""

import contextlib
import http.client
import json
import re
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path

import pytest
from msgspec.structs import asdict

from engine.lib.clock import SECOND_NS
from replay.explain.failures.host import failures
from replay.log.groups import Group, GroupKind
from replay.report.actors import ENGINE, PageActor, Party
from replay.report.cards import Card, CardBuilder, Tone
from replay.report.page import page
from replay.report.page_data import FailureEntry, Lane, Mark, PageData
from replay.report.serve import CLIENTS_MAX
from tests.deadlines import DEADLINE_S
from tests.support.clients.browser import CHROMIUM, Browser
from tests.support.models.incidents import Incident, MemoryLog
from tests.unit.replay.conftest import Replay

needs_browser = pytest.mark.skipif(CHROMIUM is None, reason="the Debian package chromium is not installed")


@pytest.fixture(scope="module")
def chromium(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Browser]:
    with Browser(tmp_path_factory.mktemp("profile")) as browser:
        yield browser


@pytest.fixture
def browser(chromium: Browser) -> Iterator[Browser]:
    chromium.errors.clear()
    yield chromium
    assert chromium.errors == []


@pytest.fixture
def report(replay: Replay, tmp_path: Path) -> Path:
    target = tmp_path / "report.html"
    assert replay("report", "-o", str(target)) == f"report: {target}\n"
    return target


def test_the_page_is_one_self_contained_file(report: Path) -> None:
    html = report.read_text()
    assert not re.findall(r"(?:src|href)\s*=\s*\"(?!#)|@import|url\(|https?://", html)
    assert "default-src 'none'" in html


@pytest.mark.slow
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


@pytest.mark.slow
@needs_browser
def test_at_the_end_what_was_removed_is_gone(report: Path, browser: Browser) -> None:
    browser.open(f"file://{report}#/history")
    state = browser.text("#state")
    assert "web" not in state.split()
    assert "job failed" in state


@pytest.mark.slow
@needs_browser
@pytest.mark.parametrize("width", [390, 800, 1400])
def test_a_person_clicks_through_the_page(report: Path, browser: Browser, width: int) -> None:
    """What went wrong leads to its moment; a filter keeps it; the keyboard moves it; nothing sticks out at the side."""
    browser.open(f"file://{report}", width=width)
    assert browser.run("document.documentElement.scrollWidth") == width
    browser.click("#tabs [href='#/failures']")
    assert "job ran out of memory" in browser.text("#failures")
    assert "web" not in browser.text("#failures").split(), "it was stopped by a person"
    browser.click("#failures a.event")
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


@pytest.mark.slow
@needs_browser
def test_everything_has_a_name_for_screen_readers(report: Path, browser: Browser) -> None:
    browser.open(f"file://{report}")
    nameless = (
        "[...document.querySelectorAll('button, select, input, a')].filter((one) => !(one.textContent.trim()"
        "|| one.getAttribute('aria-label') || one.closest('label'))).map((one) => one.outerHTML)"
    )
    assert browser.run(nameless) == []
    assert "data no longer used" in browser.run("document.querySelector('#slider').getAttribute('aria-valuetext')")


@pytest.mark.slow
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
    html.write_text(page(PageData(lanes=lanes, actors=(ENGINE,), marks=marks, head=20_000, cut=0)))
    browser.open(f"file://{html}#/history")
    opened = browser.cpu_seconds()
    assert opened < 10
    browser.press("ArrowLeft", 20)
    assert 0 < browser.cpu_seconds() - opened < 8
    assert browser.run("location.hash") == f"#@{20_000 - 20}"


@pytest.mark.slow
@needs_browser
def test_text_from_the_log_is_never_markup(tmp_path: Path, browser: Browser) -> None:
    evil = "</script><img id='evil' src=x onerror='document.title=1'>"
    mark = Mark(
        position=1, time_ms=1.0, lane=0, name=evil, sentence=evil, actor=0, correlation=evil, cause=0, asked=evil,
        status=evil, says=((evil, evil),), ended=False,
    )  # fmt: skip
    lane = Lane(stream="container:x", kind="container", label=evil, names=[evil])
    html = tmp_path / "evil.html"
    failure = FailureEntry(position=1, time_ms=1.0, since_ms=1.0, text=evil, container_id="x", output=(evil,))
    card = Card(
        id="x", name=evil, image=evil, group=Group(GroupKind.POD, evil), member=evil, host=evil, tone="failed",
        status=evil, detail=evil, since_ms=1.0, ports=(evil,), explanation=evil,
    )  # fmt: skip
    actor = PageActor(evil, Party("person", evil))
    picture = PageData(
        lanes=(lane,), actors=(actor,), marks=(mark,), head=1, cut=0, host=evil, failures=(failure,), cards=(card,)
    )
    html.write_text(page(picture))
    for address, places in (
        ("#@1", ("#host", "#actor", "#event", "#state")),
        ("#/containers/x", (".group summary", ".card", "#failures p", "#failures pre", "#facts", "#output")),
    ):
        browser.open(f"file://{html}{address}")
        for place in places:
            assert "<img id='evil'" in browser.text(place)
        assert browser.run("document.querySelectorAll('img').length") == 0
    browser.click("#output-search")
    browser.type("<img")
    assert browser.text("#output mark") == "<img"
    assert browser.run("try { document.body.innerHTML = '<img>' } catch (error) { error.name }") == "TypeError"


@pytest.mark.slow
@needs_browser
def test_the_report_of_a_busy_host_is_short_on_a_phone_and_shows_failures_first(
    tmp_path: Path, browser: Browser
) -> None:
    def card(number: int) -> Card:
        tone: Tone = "failed" if number == 17 else "stopped" if number == 16 else "running"
        return Card(
            id=f"{number:064}", name=f"app-{number}", image="registry.example/a-team/" + "long" * 20, tone=tone,
            status=tone, since_ms=1e12, ports=(f"{8000 + number} → 80",),
            group=Group(GroupKind.PROJECT, f"project-{number // 4}"),
        )  # fmt: skip

    def visible(selector: str) -> list[str]:
        elements = f"[...document.querySelectorAll('{selector}')]"
        return list(browser.run(f"{elements}.filter((one) => one.checkVisibility()).map((one) => one.innerText)"))

    images = tuple(Lane(stream=f"image:{n}", kind="image", label=f"image-{n}", status="here") for n in range(40))
    html = tmp_path / "busy.html"
    cards = tuple(map(card, range(20)))
    html.write_text(page(PageData(lanes=images, actors=(), marks=(), head=0, cut=0, cards=cards)))
    browser.open(f"file://{html}", width=390, height=800)
    for section in ("history", "failures", "containers"):
        browser.click(f"#tabs [href='#/{section}']")
        assert browser.run("[document.documentElement.scrollWidth, document.body.scrollHeight <= 800]") == [390, True]
    assert visible(".card strong") == ["app-17", "app-18", "app-19", "app-16"]
    for drawn in ("getComputedStyle(icon).color", "icon.innerHTML"):
        icons = f"[...document.querySelectorAll('.card .icon')].map((icon) => {drawn})"
        assert len(set(browser.run(icons))) == 3, "failed, stopped and running differ in colour and in shape"

    browser.click(".group:last-child summary")
    assert "app-12" in visible(".card strong")
    browser.click("#tones [value=Stopped]")
    assert visible(".card strong") == ["app-16"]
    browser.click("#tones [value=All]")
    browser.click("#search")
    browser.type("8005")
    assert visible(".card strong") == ["app-5"]
    browser.click(".card")
    assert "Compose project project-1 Ports 8005 → 80" in browser.text("#details")
    browser.press("Escape")
    assert (visible("#details"), browser.run("location.hash")) == ([], "#/containers")


def page_of(incident: Incident, path: Path) -> str:
    """Save a page with the failures and the cards of an incident, and return its address."""
    log = MemoryLog(incident.memory.log)
    cards = CardBuilder("")
    cards.update(log, [incident.memory.state("container", key) for key in incident.ids.values()], log.head)
    entries = tuple(FailureEntry(**asdict(failure)) for failure in failures(log, incident.memory.log, str))
    data = PageData(lanes=(), actors=(), marks=(), head=log.head, cut=0, failures=entries, cards=tuple(cards.cards))
    path.write_text(page(data))
    return f"file://{path}"


@pytest.mark.slow
@needs_browser
def test_the_length_of_a_restart_loop_includes_its_last_wait(tmp_path: Path, browser: Browser) -> None:
    incident = Incident()
    incident.run(policy="always")
    for count in range(11):
        incident.exit(1)
        incident.restarted_by_policy(delay_s=min(60, 0.1 * 2**count))
    incident.exit(1)
    browser.open(f"{page_of(incident, tmp_path / 'loop.html')}#/containers/{incident.ids['web']}")
    for place in ("#facts", "#failures"):
        assert "It was restarted 11 times in 2 minutes 42 seconds" in browser.text(place)


@pytest.fixture
def distant_zones(browser: Browser) -> Iterator[None]:
    """The host is in central Europe, by a rule that has no name, and the browser in Japan."""
    with pytest.MonkeyPatch.context() as environment:
        environment.setenv("TZ", "CET-1CEST,M3.5.0,M10.5.0/3")
        time.tzset()
        browser.set_time_zone("Asia/Tokyo")
        yield
    time.tzset()
    browser.set_time_zone("")


@pytest.mark.slow
@needs_browser
@pytest.mark.usefixtures("distant_zones")
def test_all_times_are_in_the_zone_of_the_sentences(tmp_path: Path, browser: Browser) -> None:
    incident = Incident()
    summer_begins = datetime(2027, 3, 28, 1, tzinfo=UTC).timestamp()
    incident.run("early")
    incident.run("late")
    incident.wait(summer_begins - 1 - incident.now // SECOND_NS)
    incident.exit(1, "early")
    incident.wait(1)
    incident.exit(1, "late")
    browser.open(f"{page_of(incident, tmp_path / 'zones.html')}#/failures", width=390)
    assert re.search("28 Mar 03:00:00 .* late failed at 03:00:00 CEST", browser.text("#failures li:first-child"))
    assert re.search("28 Mar 01:59:59 .* early failed at 01:59:59 CET", browser.text("#failures li:last-child"))
    assert browser.text("#zone") in ("Times in CET", "Times in CEST")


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


@pytest.mark.slow
def test_serve_shows_new_events_and_refuses_other_host_names(story: tuple[Path, dict[str, int]]) -> None:
    command = [sys.executable, "-m", "replay", "--log", str(story[0]), "serve", "--port", "0"]
    process = subprocess.Popen(command, stdout=subprocess.PIPE, text=True)
    try:
        assert process.stdout is not None
        address, password = process.stdout.readline().split("/")[2:4]
        connection = http.client.HTTPConnection(address, timeout=2 * DEADLINE_S)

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
        process.wait(DEADLINE_S)
