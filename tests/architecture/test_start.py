"""What an engine imports when it starts. Each of these modules costs every start milliseconds, and memory for good."""

from __future__ import annotations

import subprocess
import sys

from engine.daemon.late_imports import RARELY_USED
from tests.architecture.imports import ROOT

START = """
import sys
from engine.daemon.late_imports import postponing
with postponing():
    import engine.bootstrap
"""


def after_the_start(code: str) -> str:
    return subprocess.check_output([sys.executable, "-c", START + code], cwd=ROOT, text=True)


def test_rarely_used_libraries_are_not_imported() -> None:
    imported = set(after_the_start("print(*sys.modules)").split())
    assert imported & {*RARELY_USED, "cryptography", "httpx", "jeepney", "rich", "sqlite_utils", "wsproto"} == set()


def test_they_work_when_they_are_used() -> None:
    code = """
from engine.api.http.app import EngineApp
from engine.drivers.linux.runtime import driver
app = EngineApp()
app.add_url_rule("/boats/<name>", "boat", print)
print(app.jinja_env.from_string("{{ 6 * 7 }}").render(), driver.systemd.PRIVATE)
print(app.url_map.bind("").build("boat", {"name": "pequod"}))
import re
from engine.api.http.versions import _NUMBER
print(_NUMBER.fullmatch("1.53")[2], re.sub(_NUMBER, "x", "v1.53"), type(re.compile("")).__name__)
"""
    assert after_the_start(code).split() == ["42", "/run/systemd/private", "/boats/pequod", "53", "vx", "Pattern"]
