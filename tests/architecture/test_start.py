"""What an engine imports when it starts. Each of these modules costs every start milliseconds, and memory for good."""

from __future__ import annotations

import ast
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


def test_a_postponed_module_has_only_real_objects_afterwards() -> None:
    code = """
import werkzeug.http
from engine.drivers.linux.peers import ssl
print(ssl.TLSVersion.TLSv1_3.name, ssl.SSLContext is sys.modules["ssl"].SSLContext, werkzeug.http.http_date(0)[:3])
"""
    assert after_the_start(code).split() == ["TLSv1_3", "True", "Thu"]


def test_each_postponed_module_can_still_be_imported() -> None:
    code = f"""
import importlib, werkzeug.datastructures
print(werkzeug.datastructures.Authorization.from_header("Bearer whale").token)
for module in {list(RARELY_USED)}:
    importlib.import_module(module)
"""
    assert after_the_start(code).split() == ["whale"]


def test_the_engine_only_calls_its_stand_ins() -> None:
    """A stand-in does not work in `except` or `is`."""
    code = """
for name, module in sys.modules.items():
    late = [key for key, value in vars(module).items() if type(value).__name__ == "_LateName"]
    if late and name.startswith("engine."):
        print(module.__file__, *late, sep=",")
"""
    for file, *late in (line.split(",") for line in after_the_start(code).splitlines()):
        nodes = list(ast.walk(ast.parse((ROOT / file).read_text())))
        hints = [each.annotation for each in nodes if isinstance(each, ast.arg | ast.AnnAssign)]
        hints += [getattr(each, "returns", None) for each in nodes]
        harmless = {part for hint in hints if hint for part in ast.walk(hint)}
        harmless |= {each.func for each in nodes if isinstance(each, ast.Call)}
        used = [each.id for each in nodes if isinstance(each, ast.Name) and each.id in late and each not in harmless]
        assert not used, file
