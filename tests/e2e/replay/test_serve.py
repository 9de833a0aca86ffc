"""`replay serve` beside a running engine, in a browser."""

import json
import re
import signal
import ssl
import subprocess
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path

import httpx
import pytest

from engine.aggregates.values.upgrade import ExitCode
from replay.report.container_monitor import READ_TIMEOUT_S
from replay.report.output_search import SEARCHED_LINES_MAX, ContainerOutput
from tests.deadlines import DEADLINE_S
from tests.support.clients.browser import CHROMIUM, Browser
from tests.support.clients.cli_plugins import install_cli_plugins
from tests.support.clients.compose import install_plugin
from tests.support.commands.console import serving
from tests.support.engine import Engine, running_engine
from tests.support.guides import Guide
from tests.support.images import image_of, layer_of
from tests.support.network.neighbour_host import standing_in
from tests.support.servers.log_servers import certificate
from tests.support.servers.registry import running_registry

pytestmark = [
    pytest.mark.slow,
    pytest.mark.root,
    pytest.mark.skipif(CHROMIUM is None, reason="chromium is not installed"),
]
PHONE = 390


@pytest.fixture(scope="module")
def browser(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Browser]:
    with Browser(tmp_path_factory.mktemp("profile")) as opened:
        yield opened
        assert opened.errors == []


@pytest.fixture(autouse=True)
def remove_snapshots(engine: Engine) -> Iterator[None]:
    yield
    for row in engine.json("/snapshots"):
        engine.request("DELETE", f"/snapshots/{row['Volume']}@{row['Name']}")


def click_when_there(engine: Engine, browser: Browser, selector: str) -> None:
    element = f"document.querySelector(`{selector}`)"
    engine.wait_for(lambda: browser.run(f"((element) => (element?.click(), !!element))({element})"), 60)
    browser.settle()


def test_a_report_distinguishes_failed_from_stopped_and_has_the_last_output(
    engine: Engine, browser: Browser, tmp_path: Path
) -> None:
    def service(name: str, script: str, *options: str) -> None:
        labels = ("-lcom.docker.compose.project=shop", f"-lcom.docker.compose.service={name}")
        engine.cli("run", "-d", f"--name=shop-{name}-1", *labels, *options, "busybox", "sh", "-c", script)

    second_run_works = "[ -e /ran ] && echo recovered && exec sleep 1000; touch /ran; echo crashed; exit 1"
    service("web", second_run_works, "--restart=always", "-p8080:80", "-p127.0.0.1:53:53/udp")
    service("worker", "echo no broker; exit 2")
    service("db", "sleep 1000")
    engine.cli("stop", "-t0", "shop-db-1")
    engine.cli("wait", "shop-worker-1")
    engine.wait_for(lambda: "recovered" in engine.out("logs", "shop-web-1"))
    engine.wait_for(lambda: engine.json("/containers/shop-web-1/json")["State"]["Status"] == "running")
    with Guide("guides/console.md", tmp_path) as guide:
        guide.run(engine)
    browser.open(f"file://{tmp_path}/report.html")
    assert browser.text(".group .title") == "shop Compose project"
    assert re.fullmatch(r"worker busybox Failed at \S+ exit code 2", browser.text(".card.failed"))
    assert re.fullmatch(r"db busybox Stopped at \S+ exit code 137", browser.text(".card.stopped"))
    assert browser.text(".card.running").endswith("1 restart 8080 → 80 127.0.0.1:53 → 53/udp")
    outputs = browser.run("[...document.querySelectorAll('#failures pre')].map((pre) => pre.innerText)")
    assert sorted(outputs) == ["crashed", "no broker"]
    assert "no broker" not in engine.replay("report", "--no-logs", "-o", "-").stdout


def test_the_page_shows_running_containers_only_with_the_password(engine: Engine, browser: Browser) -> None:
    script = r"printf '\033[31m<b>hello</b>\033[0m\n'; echo 'a (warning)' >&2; exec sleep 1000"
    web = engine.out("run", "-d", "--name=web", "busybox", "sh", "-c", script)
    engine.cli("run", "-d", "--name=db", "--health-cmd=false", "--health-interval=1s", "busybox", "sleep", "1000")
    with serving(engine) as url:
        browser.open(url, width=390)
        engine.wait_for(lambda: "Unhealthy" in browser.text("#containers"), 60)
        click_when_there(engine, browser, f".card[href$='{web}']")
        engine.wait_for(lambda: all(word in browser.text("#details") for word in ("2 lines", "MiB", "%")), 60)
        assert re.fullmatch(r"\d\d:\d\d:\d\d\.\d{3} <b>hello</b>", browser.text("#output div:not(.stderr)"))
        browser.click("#output-times")
        browser.click("#output-search")
        browser.type("(WARN")
        assert (browser.text("#output"), browser.text("#output-note")) == ("a (warning)", "1 of 2 lines")
        assert browser.run("document.documentElement.scrollWidth") <= 390
        for path, status in (("/", 403), ("/present", 403), ("/guess/data", 403), ("output?id=../..", 503)):
            assert browser.run(f"fetch('{path}').then((answer) => answer.status)") == status
        assert browser.run("document.querySelectorAll('#actions button').length") == 0
        assert browser.run(f"fetch('pause?id={web}', {{method: 'POST'}}).then((answer) => answer.status)") == 403


@pytest.mark.parametrize("tty", ["--tty=false", "--tty=true"])
def test_a_search_finds_old_lines_and_follows_new_ones(engine: Engine, browser: Browser, tty: str) -> None:
    script = "echo 'old <b>Needle&</b>'; seq 24999; exec sleep 1000"
    chatty = engine.out("run", "-d", tty, "busybox", "sh", "-c", script)
    engine.wait_for(lambda: "24999" in engine.out("logs", "--tail=1", chatty))
    with serving(engine) as url:
        browser.open(f"{url}#/containers/{chatty}", width=PHONE)
        wait_for_text(engine, browser, "#output-note", "^The last 1,000 lines$")
        browser.click("#output-times")
        browser.click("#output-search")
        browser.type("needle&")
        wait_for_text(engine, browser, "#output-note", "^1 of 25,000 lines$")
        assert browser.text("#output") == "old <b>Needle&</b>"

        engine.cli("exec", chatty, "sh", "-c", "echo 'new needle&' > /proc/1/fd/1")
        wait_for_text(engine, browser, "#output-note", "^2 of 25,001 lines$")
        engine.cli("exec", chatty, "sh", "-c", "(echo 'fast needle&'; seq 4998; echo end) > /proc/1/fd/1")
        wait_for_text(engine, browser, "#output-note", "Press Enter|^3 of 30,001 lines$")
        engine.wait_for(lambda: "end" in engine.out("logs", "--tail=1", chatty))
        browser.press("Enter")
        wait_for_text(engine, browser, "#output-note", "^3 of 30,001 lines$")

        browser.press("Backspace", len("needle&"))
        browser.type("1")
        wait_for_text(engine, browser, "#output-note", "of the last 10,000 lines. Only the last 1,000 lines that match")


def test_a_search_says_that_it_has_reached_its_limit(engine: Engine, browser: Browser) -> None:
    script = f"echo needle; seq {SEARCHED_LINES_MAX}; echo newest needle"
    chatty = engine.out("run", "-d", "--log-opt=max-size=200m", "busybox", "sh", "-c", script)
    engine.cli("wait", chatty)
    with serving(engine) as url:
        browser.open(f"{url}#/containers/{chatty}", width=PHONE)
        browser.click("#output-times")
        browser.click("#output-search")
        browser.type("needle")
        wait_for_text(engine, browser, "#output-note", r"^1 of the last [\d,]+ lines. The search has reached its limit")
        assert browser.text("#output") == "newest needle"
    output = ContainerOutput(socket=str(engine.socket), timeout_s=DEADLINE_S, container_id=chatty, has_tty=False)
    for excerpt, searched in (
        (output.search("needle", seconds_max=0), 1000),
        (output.search("needle", lines_max=2500), 2500),
    ):
        assert (excerpt.matches, excerpt.searched, excerpt.is_whole) == (1, searched, False)


def test_a_search_goes_on_before_the_long_lines_of_a_terminal(engine: Engine, browser: Browser) -> None:
    script = "echo needle; for line in $(seq 600); do printf '%20000s\\n' $line; done"
    wide = engine.out("run", "-dt", "busybox", "sh", "-c", script)
    engine.cli("wait", wide)
    with serving(engine) as url:
        browser.open(f"{url}#/containers/{wide}", width=PHONE)
        wait_for_text(engine, browser, "#output-note", "^The last")
        browser.click("#output-search")
        browser.type("needle")
        wait_for_text(engine, browser, "#output-note", "^1 of 601 lines$")


def test_the_page_shows_an_open_error_and_the_output_of_a_failed_health_check(engine: Engine, browser: Browser) -> None:
    probe = ("--health-cmd=curl localhost", "--health-interval=1s", "--health-retries=1")
    api = engine.out("run", "-d", *probe, "busybox", "sleep", "1000")
    forwarding = ("ip", "netns", "exec", engine.name, "sysctl", "-qw")
    with serving(engine) as url:
        browser.open(url)
        click_when_there(engine, browser, f".card[href$='{api}']")
        engine.wait_for(lambda: "curl: not found" in browser.text("#details"), 60)
        subprocess.run([*forwarding, "net.ipv4.ip_forward=0"], check=True)
        try:
            engine.wait_for(lambda: "forward" in browser.text("#errors"), 60)
        finally:
            subprocess.run([*forwarding, "net.ipv4.ip_forward=1"], check=True)
        engine.wait_for(lambda: "forward" not in browser.text("#errors"), 60)


def test_the_page_changes_containers_with_control(engine: Engine, browser: Browser) -> None:
    shop = engine.out("create", "--name=shop", "--stop-timeout=0", "busybox", "sleep", "1000")
    broken = engine.out("create", "--name=broken", "busybox", "/missing")

    def press(label: str) -> None:
        click_when_there(engine, browser, f"[aria-label='{label}']:enabled")

    with serving(engine, "--control") as url:
        browser.open(url, width=390)
        click_when_there(engine, browser, f".card[href$='{broken}']")
        press("start broken")
        engine.wait_for(lambda: "Cannot start it" in browser.text("#details"), 60)
        assert browser.run("document.documentElement.scrollWidth") <= 390
        browser.click("#close")
        click_when_there(engine, browser, f".card[href$='{shop}']")
        browser.run("window.confirm = () => true")
        for action in ("start", "pause", "unpause", "restart", "stop", "remove"):
            press(f"{action} shop")
        engine.wait_for(lambda: "shop" not in browser.text("#containers"), 60)
        assert not browser.run("document.querySelector('#details').open")
    assert engine.request("GET", "/containers/shop/json")[0] == 404
    assert "in the console, from 127.0.0.1" in " ".join(engine.replay("why", "shop").stdout.split())


def test_a_stop_asks_first_if_it_removes_the_container(engine: Engine, browser: Browser) -> None:
    job = engine.out("run", "-d", "--rm", "--name=job", "--stop-timeout=0", "busybox", "sleep", "1000")
    with serving(engine, "--control") as url:
        browser.open(f"{url}#/containers/{job}", width=PHONE)
        browser.run("window.asked = []; window.confirm = (question) => (asked.push(question), false)")
        click_when_there(engine, browser, "[aria-label='stop job']:enabled")
        (question,) = browser.run("asked")
        assert question.startswith("Stop and remove job? It was created with --rm")
        for action in ("restart", "pause", "unpause"):
            click_when_there(engine, browser, f"[aria-label='{action} job']:enabled")
        assert len(browser.run("asked")) == 1
        assert engine.request("GET", "/containers/job/json")[0] == 200
        browser.run("window.confirm = () => true")
        click_when_there(engine, browser, "[aria-label='stop job']:enabled")
        engine.wait_for(lambda: engine.request("GET", "/containers/job/json")[0] == 404, DEADLINE_S)


def test_the_page_undoes_a_removal_with_control(engine: Engine, browser: Browser) -> None:
    engine.post("/volumes/create", {"Name": "orders"})
    engine.request("DELETE", "/volumes/orders")
    with serving(engine, "--control") as url:
        browser.open(url)
        click_when_there(engine, browser, "#tabs a[href='#/removed']")
        click_when_there(engine, browser, "[aria-label='undo the removal of orders']")
        engine.wait_for(lambda: "Restored 1 object." in browser.text("#removed"), 60)
    assert engine.json("/volumes/orders")


def deploy(engine: Engine, project: str, version: int) -> str:
    """Replace the container `app`, and wait until it has added its version to a volume."""
    engine.request("DELETE", "/containers/app?force=1")
    labels = {"project": project, "service": "app", "container-number": "1", "oneoff": "False", "config-hash": version}
    options = [f"-lcom.docker.compose.{key}={value}" for key, value in labels.items()]
    options += ["-vdata:/data", f"-eVERSION={version}", "--stop-timeout=0"]
    script = "grep -qs $VERSION /data/versions || echo $VERSION >> /data/versions; echo ready; exec sleep 1000"
    container_id = engine.out("run", "-d", "--name=app", *options, "busybox", "sh", "-c", script)
    engine.wait_for(lambda: "ready" in engine.out("logs", "app"), DEADLINE_S)
    return container_id


def wait_for_text(engine: Engine, browser: Browser, selector: str, pattern: str) -> None:
    engine.wait_for(lambda: re.search(pattern, browser.text(selector)), 3 * DEADLINE_S)
    assert browser.run("document.documentElement.scrollWidth") <= PHONE
    assert browser.run("tabs.scrollWidth <= tabs.clientWidth"), "a tab is cut off"


def test_the_removed_view_has_sizes_and_a_search_and_offers_no_undo_of_updates(
    engine: Engine, browser: Browser
) -> None:
    for version in (1, 2, 3):
        deploy(engine, "blog", version)
    engine.cli("run", "--rm", "-vorders:/data", "busybox", "sh", "-c", "head -c 2048000 /dev/urandom > /data/all")
    engine.cli("volume", "rm", "orders")
    with serving(engine, "--control") as url:
        browser.open(f"{url}#/removed", width=PHONE)
        wait_for_text(engine, browser, "#removed", r"volume orders 2\.\d+MB")
        assert "container app" not in browser.text("#removals")
        assert "2 containers that updates have replaced" in browser.text("#removed")
        browser.click("#removed-search")
        browser.type("container APP")
        assert "docker undo --replace" in browser.text("#removals")
        assert "orders" not in browser.text("#removals")
        assert browser.run("document.querySelectorAll('#removals button').length") == 0
    last = engine.out("inspect", "-f{{.Id}}", "app")
    engine.cli("rm", "-f", "app")
    superseded = [key for removal in engine.json("/undo") for key in removal["Superseded"]]
    assert len(superseded) == 2
    assert last not in superseded


def test_history_and_removed_name_the_console_and_filter_by_party(engine: Engine, browser: Browser) -> None:
    def choose(label: str) -> None:
        option = f"[...$('actor').options].find((option) => option.text === '{label}')"
        browser.run(f"{option}.selected = true; $('actor').dispatchEvent(new Event('input'))")

    def shown_events() -> list[str]:
        browser.run("$('chart').focus()")
        browser.press("Home")
        events = []
        for _ in range(int(browser.run("$('slider').max")) + 1):
            events.append(browser.text("#event h3"))
            browser.press("ArrowRight")
        return events

    install_cli_plugins(engine)
    ledger = engine.out("create", "--name=ledger", "--stop-timeout=0", "busybox", "sleep", "1000")
    for command in ("create", "rm"):
        engine.cli("volume", command, "ledger-data")
    with serving(engine, "--control") as url:
        browser.open(f"{url}#/containers/{ledger}", width=PHONE)
        browser.run("window.confirm = () => true")
        for action in ("start", "stop", "remove"):
            click_when_there(engine, browser, f"[aria-label='{action} ledger']:enabled")
        engine.wait_for(lambda: "ledger" not in browser.text("#containers"), DEADLINE_S)
        browser.click("#tabs [href='#/removed']")
        wait_for_text(engine, browser, "#removals", r"by \w+ in the console, from 127\.0\.0\.1 container ledger")

        browser.click("#tabs [href='#/history']")
        user = engine.json("/undo")[0]["User"]
        options = browser.run("[...$('actor').options].map((option) => option.text)")
        assert options[:3] == ["by everybody", "by the console", "by the engine"]
        assert len(options) == len(set(options))
        assert [option for option in options if user in option] == [f"by {user}"]
        browser.click("#object")
        browser.type("ledger")
        choose("by the console")
        assert len(shown_events()) >= 3
        browser.click("#only-removals")
        (removal,) = shown_events()
        assert removal.startswith("ledger asked to be removed")
        assert re.search(rf"who {user} \(.*in the console, from 127\.0\.0\.1\)", browser.text("#event"))
        assert "python" not in browser.text("#event")
        choose(f"by {user}")
        (removal,) = shown_events()
        assert removal.startswith("ledger-data ")
        choose("by everybody")
        assert len(shown_events()) == 4
        browser.run(f"location.hash = '#/history/{ledger[:12]}'")  # as the link "Show its history" does
        browser.settle()
        assert shown_events()[0].startswith("ledger created")
    assert f"{user} (console from 127.0.0.1)" in engine.out("undo", "--list")
    assert "removed in the console from 127.0.0.1" in engine.out("undo", "ledger")


FORUM = """
name: forum
services:
  app:
    image: busybox
    pull_policy: never
    container_name: app
    init: true
    command: sh -c 'grep -qs VERSION /data/versions || echo VERSION >> /data/versions; exec sleep 1000'
    volumes: [data:/data]
volumes:
  data:
"""


def test_the_upgrades_are_listed_and_a_rollback_asks_first(browser: Browser, tmp_path: Path) -> None:
    file = tmp_path / "compose.yaml"

    def running() -> tuple[str, list[str]]:
        return engine.out("inspect", "-f{{.Id}}", "app"), engine.out("exec", "app", "cat", "/data/versions").split()

    def release(version: str, *command: str) -> str:
        file.write_text(FORUM.replace("VERSION", version))
        engine.cli(*command or ("upgrade", f"--file={file}"))
        engine.wait_for(lambda: version in engine.cli("exec", "app", "cat", "/data/versions", check=False).stdout)
        return running()[0]

    def ask(label: str, plan: str) -> None:
        click_when_there(engine, browser, f"[aria-label='{label} to before upgrade 1']:enabled")
        engine.wait_for(lambda: browser.run("document.querySelector('#plan').open"), 3 * DEADLINE_S)
        assert re.search(plan, browser.text("#plan"))

    with running_engine("--upgrade-observation=1") as engine:
        install_plugin(engine)
        install_cli_plugins(engine)
        first, second = release("1", "compose", f"--file={file}", "up", "-d"), release("2")
        with serving(engine) as url:
            browser.open(f"{url}#/upgrades", width=PHONE)
            listed = r"Upgrade 1 \w+ rollback target .* app: new settings Data volume forum_data, as of"
            wait_for_text(engine, browser, "#upgrades", listed)
            assert browser.run("document.querySelectorAll('#upgrades button').length") == 0
            assert browser.run("fetch('rollback?id=forum&to=1', {method: 'POST'}).then((got) => got.status)") == 403
        with serving(engine, "--control") as url:
            browser.open(f"{url}#/upgrades/forum", width=PHONE)
            for key in ("Enter", "Escape"):
                ask("Roll back with data", "replace app with .* replace all data in volume forum_data with its state")
                browser.press(key)
            ask("Roll back", "keep their present data")
            browser.click("#plan [value=no]")
            assert running() == (second, ["1", "2"])

            ask("Roll back with data", "replace all data")
            third = release("3")
            browser.click("#plan [value=yes]")
            wait_for_text(engine, browser, "#rollback-outcome", "has changed since the rollback was planned")
            assert running() == (third, ["1", "2", "3"])

            ask("Roll back with data", "replace all data")
            browser.click("#plan [value=yes]")
            wait_for_text(engine, browser, "#rollback-outcome", "forum was rolled back to before upgrade 1.*@rollback-")
            assert running() == (first, ["1"])
        assert "in the console, from 127.0.0.1" in " ".join(engine.replay("why", "forum").stdout.split())


def test_all_times_of_upgrades_are_in_utc_like_the_messages_of_the_engine(browser: Browser, tmp_path: Path) -> None:
    file = tmp_path / "compose.yaml"

    def clocks(selector: str) -> list[str]:
        return re.findall(r"\d\d:\d\d:\d\d", browser.text(selector))

    began = int(datetime.now(UTC).timestamp())
    with running_engine("--upgrade-observation=1") as engine:
        install_plugin(engine)
        install_cli_plugins(engine)
        file.write_text(FORUM.replace("VERSION", "1"))
        engine.cli("compose", f"--file={file}", "up", "-d")
        file.write_text(FORUM.replace("VERSION", "2"))
        engine.cli("upgrade", f"--file={file}")
        with serving(engine, "--control", time_zone="JST-9") as url:
            browser.open(f"{url}#/upgrades/forum", width=PHONE)
            click_when_there(engine, browser, "[aria-label='Roll back with data to before upgrade 1']:enabled")
            wait_for_text(engine, browser, "#plan", r"with its state of \d+ \w+ [\d:]+ UTC")
            shown = clocks("#plan") + clocks("#upgrade-list")
            browser.click("#plan [value=yes]")
            wait_for_text(engine, browser, "#rollback-outcome", "What was written between .* UTC")
            wait_for_text(engine, browser, "#upgrade-list", r"Finished on \d+ \w+ [\d:]+ UTC")
            seconds = range(began, int(datetime.now(UTC).timestamp()) + 1)
            in_utc = {f"{datetime.fromtimestamp(second, UTC):%H:%M:%S}" for second in seconds}
            assert {*shown, *clocks("#upgrades")} <= in_utc
            assert browser.text("#zone") == "Times in UTC"
            browser.click("#tabs [href='#/history']")
            wait_for_text(engine, browser, "#zone", "^Times in JST$")


def test_upgrades_shows_failed_upgrades_and_running_rollbacks_and_keeps_notices_with_their_project(
    browser: Browser, tmp_path: Path
) -> None:
    def release(project: str, script: str, *command: str) -> int:
        file = tmp_path / f"{project}.yaml"
        service = {"image": "busybox", "pull_policy": "never", "init": True, "command": ["sh", "-c", script]}
        service["stop_grace_period"] = "2m"
        file.write_text(json.dumps({"name": project, "services": {"app": service}}))
        arguments = ("compose", f"--file={file}", *command) if command else ("upgrade", f"--file={file}")
        return engine.cli(*arguments, check=False).returncode

    def go_to(project: str, pattern: str) -> None:
        browser.click(f"#projects [href='#/upgrades/{project}']")
        wait_for_text(engine, browser, "#upgrade-list", pattern)

    with running_engine("--upgrade-observation=1") as engine:
        install_plugin(engine)
        install_cli_plugins(engine)
        for project in ("blog", "shop"):
            assert release(project, "exec sleep 1000", "up", "-d") == 0
        assert release("blog", "exit 7") == ExitCode.ROLLED_BACK
        # This version ends only when the test lets it, so a rollback lasts until then.
        slow_stop = "trap 'until [ -e /go ]; do sleep 0.1; done; exit 0' TERM; sleep 1000 & wait"
        assert release("shop", slow_stop) == 0
        with serving(engine, "--control") as url:
            browser.open(f"{url}#/upgrades", width=PHONE)
            failed = r"Upgrade 1 Failed and rolled back .* app: new settings Cause app .*7.* Rollback Finished on"
            wait_for_text(engine, browser, "#upgrade-list", failed)
            assert browser.run("document.querySelectorAll('#upgrade-list button').length") == 0
            assert browser.text("#no-upgrades") == ""

            go_to("shop", "Upgrade 1 Kept")
            browser.click("#upgrade-list button")
            click_when_there(engine, browser, "#plan[open] [value=yes]")
            running = r"Upgrade 1 Rolling back .* In progress. No data is restored. Requested by .*in the console"
            wait_for_text(engine, browser, "#upgrade-list", running)
            assert browser.run("document.querySelectorAll('#upgrade-list button').length") == 0
            go_to("blog", failed)
            assert (browser.text("#rollback-outcome"), browser.text("#projects")) == ("", "blog shop rolling back")
            engine.cli("exec", "shop-app-1", "touch", "/go", check=False)
            wait_for_text(engine, browser, "#projects", "^blog shop$")
            assert browser.text("#rollback-outcome") == ""

            go_to("shop", "Upgrade 1 Taken back .* Finished on")
            wait_for_text(engine, browser, "#rollback-outcome", "shop was rolled back")
            go_to("blog", failed)
            go_to("shop", "Taken back")
            assert browser.text("#rollback-outcome") == ""


def test_notices_end_when_their_place_is_left(engine: Engine, browser: Browser) -> None:
    broken = engine.out("create", "--name=broken", "busybox", "/missing")
    for command in ("create", "rm"):
        engine.cli("volume", command, "orders")
    with serving(engine, "--control") as url:
        browser.open(f"{url}#/removed", width=PHONE)
        click_when_there(engine, browser, "[aria-label='undo the removal of orders']")
        wait_for_text(engine, browser, "#undo-outcome", "Restored")
        browser.click("#tabs [href='#/containers']")
        browser.click(f".card[href$='{broken}']")
        click_when_there(engine, browser, "[aria-label='start broken']")
        wait_for_text(engine, browser, "#outcome", "Cannot start it")
        browser.click("#close")
        browser.click(f".card[href$='{broken}']")
        assert browser.text("#outcome") == ""
        browser.click("#close")
        browser.click("#tabs [href='#/removed']")
        assert browser.text("#undo-outcome") == ""


def test_the_disk_view_shows_what_uses_the_space(engine: Engine, browser: Browser) -> None:
    script = "head -c 30000000 /dev/urandom > /data/all; head -c 2048000 /dev/urandom > /own"
    engine.cli("run", "--name=writer", "-vphotos:/data", "busybox", "sh", "-c", script)
    engine.request("POST", "/snapshots/create?of=photos&name=monday")
    options = {"type": "cifs", "device": "//nas/share", "o": "password=hunter2"}
    engine.post("/volumes/create", {"Name": "nas", "DriverOpts": options})
    with serving(engine) as url:
        browser.open(f"{url}#/disk", width=PHONE)
        wait_for_text(engine, browser, "#disk", r"B of \S+B free .* Volumes 2 objects 30MB photos 30MB")
        for row in (r"photos@monday 30(\.\d)?MB", r"writer 2\.\d+MB", r"busybox:latest \d"):
            assert re.search(row, browser.text("#disk"))
        assert "hunter2" not in browser.run("fetch('disk').then((answer) => answer.text())")
        engine.cli("rm", "writer")
        engine.wait_for(lambda: engine.json("/undo")[0]["Objects"][0]["Size"] > 0, DEADLINE_S)
        browser.click("#measure")
        wait_for_text(engine, browser, "#disk", r"Kept for undo .* container writer 2\.\d+MB")


def test_a_double_click_undoes_one_removal(engine: Engine, browser: Browser) -> None:
    for name in ("older", "newer"):
        engine.cli("volume", "create", name)
        engine.cli("volume", "rm", name)
    with serving(engine, "--control") as url:
        browser.open(f"{url}#/removed", width=PHONE)
        wait_for_text(engine, browser, "#removals", "volume newer")
        browser.click("#removals button")
        engine.wait_for(lambda: "volume newer" not in browser.text("#removals"), DEADLINE_S)
        browser.click("#removals button", count=2)
        assert browser.run("!!document.querySelector(`[aria-label='undo the removal of older']:enabled`)")
    assert engine.out("volume", "ls", "-q") == "newer"


def test_a_refused_undo_is_seen_from_the_end_of_a_long_list(engine: Engine, browser: Browser) -> None:
    for name in ("taken", "b1", "b2", "b3"):
        engine.cli("volume", "create", name)
        engine.cli("volume", "rm", name)
    engine.cli("volume", "create", "taken")
    with serving(engine, "--control") as url:
        browser.open(f"{url}#/removed", width=PHONE, height=300)
        wait_for_text(engine, browser, "#removals", "volume taken")
        browser.click("[aria-label='undo the removal of taken']")
        wait_for_text(engine, browser, "#undo-outcome", "Cannot undo it")
        assert browser.run("$('undo-outcome').getBoundingClientRect().top >= $('top').getBoundingClientRect().bottom")


def test_requests_do_not_pile_up_while_the_engine_hangs(engine: Engine, browser: Browser) -> None:
    hang = "window.asked = []; page.request = (path) => new Promise(() => asked.push(path))"
    with serving(engine) as url:
        for tab, path in (("removed", "undo"), ("upgrades", "upgrades")):
            browser.open(f"{url}#/{tab}")
            browser.run(f"{hang}; for (let poll = 0; poll < 10; poll++) page.setLive([])")
            assert browser.run("asked").count(path) <= 1


def test_the_page_says_that_the_engine_hangs_before_its_requests_time_out(engine: Engine, browser: Browser) -> None:
    with serving(engine) as url:
        browser.open(url, width=PHONE)
        wait_for_text(engine, browser, "#connection", "Live")
        engine.process.send_signal(signal.SIGSTOP)
        try:
            engine.wait_for(lambda: browser.text("#connection") == "Offline", READ_TIMEOUT_S)
        finally:
            engine.process.send_signal(signal.SIGCONT)
        wait_for_text(engine, browser, "#connection", "Live")


def test_an_open_page_drops_its_oldest_events_and_keeps_what_the_user_sees(engine: Engine, browser: Browser) -> None:
    with serving(engine, "--events=10") as url:
        browser.open(f"{url}#/history")
        browser.press("End")
        browser.run("$('rollback-outcome').textContent = 'Rolled back'")
        for number in range(30):
            engine.post("/volumes/create", {"Name": f"volume{number}"})
        engine.wait_for(lambda: "30 volumes" in browser.text("#tables"), DEADLINE_S)
        assert browser.run("page.data.marks.length") <= 20
        assert browser.run("$('rollback-outcome').textContent") == "Rolled back"
        assert browser.text("#event").startswith("Select an event")


def test_the_disk_view_says_that_the_engine_is_stopped(engine: Engine, browser: Browser) -> None:
    with serving(engine) as url:
        engine.stop()
        try:
            browser.open(f"{url}#/disk", width=PHONE)
            wait_for_text(engine, browser, "#disk", "Cannot measure")
            assert "the engine does not answer" in browser.text("#disk")
        finally:
            engine.start()


def test_the_removed_view_says_that_a_pruned_image_needs_a_pull(
    engine: Engine, browser: Browser, tmp_path: Path
) -> None:
    engine.cli("create", "busybox")
    with standing_in(engine.name), running_registry(tmp_path) as registry:
        registry.push("app", "1", image_of(layer_of({"a": b"a" * 1000})))
        engine.cli("pull", f"{registry.address}/app:1")
    engine.cli("image", "prune", "-af")
    with serving(engine) as url:
        browser.open(f"{url}#/removed", width=PHONE)
        wait_for_text(engine, browser, "#removals", "app:1")
        assert "app:1 (needs a pull)" in browser.text("#removals")


def test_only_the_page_can_ask_for_a_change(engine: Engine, tmp_path: Path) -> None:
    assert "needs --tlscert" in engine.replay("serve", "--control", "--host=0.0.0.0", "--port=0").stderr
    target, cert = engine.out("create", "busybox", "true"), certificate(tmp_path)[0]
    with (
        serving(engine, "--control", f"--tlscert={cert}", f"--tlskey={tmp_path}/key.pem") as url,
        httpx.Client(verify=ssl.create_default_context(cafile=cert), trust_env=False, timeout=60) as client,
    ):
        same_origin, remove = {"Origin": url.rsplit("/", 2)[0]}, f"remove?id={target}"
        for status, method, address, headers in (
            (403, "POST", f"{same_origin['Origin']}/guess/{remove}", same_origin),
            (403, "POST", url + remove, {}),
            (403, "POST", url + remove, {"Origin": "https://127.0.0.1:1"}),
            (403, "POST", url + remove, {"Origin": "https://evil.example", "Host": "evil.example"}),
            (403, "POST", f"{url}rollback?id=shop&to=1", {"Origin": "https://evil.example"}),
            (404, "GET", url + remove, same_origin),
            (404, "POST", f"{url}exec?id={target}", same_origin),
            (404, "POST", f"{url}{remove}%3Fforce=1", same_origin),
            (200, "POST", url + remove, same_origin),
        ):
            assert client.request(method, address, headers=headers).status_code == status, (address, headers)
