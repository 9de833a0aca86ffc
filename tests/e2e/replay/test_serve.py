"""`replay serve` beside a running engine, in a browser."""

from __future__ import annotations

import contextlib
import ssl
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import httpx
import pytest

from tests.support.clients.browser import CHROMIUM, Browser
from tests.support.engine import ROOT, Engine
from tests.support.servers.log_servers import certificate

pytestmark = [pytest.mark.root, pytest.mark.skipif(CHROMIUM is None, reason="chromium is not installed")]


@contextlib.contextmanager
def serving(engine: Engine, *options: str) -> Iterator[str]:
    """Yield the page's address."""
    command = [sys.executable, "-m", "replay", "--log", str(engine.data_root), "serve", "--port=0", *options]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, env=engine.environment, cwd=ROOT) as served:
        try:
            yield served.stdout.readline().strip()
        finally:
            served.kill()


@pytest.fixture(scope="module")
def browser(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Browser]:
    with Browser(tmp_path_factory.mktemp("profile")) as opened:
        yield opened


def test_the_page_shows_running_containers_only_with_the_password(engine: Engine, browser: Browser) -> None:
    web = engine.out("run", "-d", "--name=web", "busybox", "sh", "-c", "echo '<b>hello</b>'; exec sleep 1000")
    engine.cli("run", "-d", "--name=db", "--health-cmd=false", "--health-interval=1s", "busybox", "sleep", "1000")
    with serving(engine) as url:
        browser.open(url, width=390)
        engine.wait_for(lambda: all(word in browser.text("#present") for word in ("unhealthy", "MiB", "%")), 60)
        browser.run("document.querySelector('#present article:last-child summary').click()")
        engine.wait_for(lambda: "<b>hello</b>" in browser.text("#present"), 60)
        assert browser.run("document.documentElement.scrollWidth") <= 390
        for path, status in (("/", 403), ("/present", 403), ("/guess/data", 403), ("output?id=../..", 503)):
            assert browser.run(f"fetch('{path}').then((answer) => answer.status)") == status
        assert browser.run("document.querySelectorAll('#present button').length") == 0
        assert browser.run(f"fetch('pause?id={web}', {{method: 'POST'}}).then((answer) => answer.status)") == 403


def test_the_page_changes_containers_with_control(engine: Engine, browser: Browser) -> None:
    engine.cli("create", "--name=shop", "--stop-timeout=0", "busybox", "sleep", "1000")
    engine.cli("create", "--name=broken", "busybox", "/missing")

    def press(label: str) -> None:
        button = f"document.querySelector(`[aria-label='{label}']:enabled`)"
        engine.wait_for(lambda: browser.run(f"((button) => (button?.click(), !!button))({button})"), 60)

    with serving(engine, "--control") as url:
        browser.open(url, width=390)
        press("start broken")
        engine.wait_for(lambda: "Cannot start it" in browser.text("#present"), 60)
        assert browser.run("document.documentElement.scrollWidth") <= 390
        browser.run("window.confirm = () => true")
        for action in ("start", "pause", "unpause", "restart", "stop", "remove"):
            press(f"{action} shop")
        engine.wait_for(lambda: "shop" not in browser.text("#present"), 60)
    assert engine.request("GET", "/containers/shop/json")[0] == 404
    assert "for a client at 127.0.0.1" in " ".join(engine.replay("why", "shop").stdout.split())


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
            (404, "GET", url + remove, same_origin),
            (404, "POST", f"{url}exec?id={target}", same_origin),
            (404, "POST", f"{url}{remove}%3Fforce=1", same_origin),
            (200, "POST", url + remove, same_origin),
        ):
            assert client.request(method, address, headers=headers).status_code == status, (address, headers)
