"""`replay serve` beside a running engine, in a browser."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.browser import CHROMIUM, Browser
from tests.support.engine import ROOT, Engine

pytestmark = [pytest.mark.root, pytest.mark.skipif(CHROMIUM is None, reason="chromium is not installed")]


def test_the_page_shows_what_runs_to_those_who_know_its_address(engine: Engine, tmp_path: Path) -> None:
    engine.cli("run", "-d", "--name=web", "busybox", "sh", "-c", "echo '<b>hello</b>'; exec sleep 1000")
    engine.cli("run", "-d", "--name=db", "--health-cmd=false", "--health-interval=1s", "busybox", "sleep", "1000")
    command = [sys.executable, "-m", "replay", "--log", str(engine.data_root), "serve", "--port=0"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, env=engine.environment, cwd=ROOT) as served:
        try:
            with Browser(tmp_path / "profile") as browser:
                browser.open(served.stdout.readline().strip(), width=390)
                engine.wait_for(lambda: all(word in browser.text("#present") for word in ("unhealthy", "MiB", "%")), 60)
                browser.run("document.querySelector('#present details:last-child summary').click()")
                engine.wait_for(lambda: "<b>hello</b>" in browser.text("#present"), 60)
                assert browser.run("document.documentElement.scrollWidth") <= 390
                for path, status in (("/", 403), ("/present", 403), ("/guess/data", 403), ("output?id=../..", 503)):
                    assert browser.run(f"fetch('{path}').then((answer) => answer.status)") == status
                browser.picture(tmp_path / "phone.png")
        finally:
            served.kill()
