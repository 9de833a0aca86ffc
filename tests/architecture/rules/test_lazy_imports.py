"""Where imports must not be lazy: in processes that are confined or enter a container, and in the fuzzers' modules."""

import ast
import subprocess
import sys
from pathlib import Path

import pytest

from engine.drivers.linux.host import user_namespaces
from engine.drivers.linux.logging import shipped
from engine.drivers.linux.sandbox.launcher import import_path
from tests.architecture.imports import ROOT, modules
from tests.support.project.loaded_modules import loaded_by

LINUX = "engine.drivers.linux"
CONFINED = {
    f"{LINUX}.runtime.connection": modules()[f"{LINUX}.supervisor.__main__"].read_text(),
    f"{LINUX}.sandbox.launcher": modules()[f"{LINUX}.sandbox.__main__"].read_text(),
    f"{LINUX}.network.dns.resolver_process": modules()[f"{LINUX}.network.dns.resolver_main"].read_text(),
    f"{LINUX}.logging.shipped": shipped._BOOT,
    f"{LINUX}.host.user_namespaces": user_namespaces._ENTER,
}
"""The modules that start such a process, each with the program that it runs."""
UNCONFINED = {
    "engine.cli.migration.dry_run",
    f"{LINUX}.host.explainer",
    f"{LINUX}.host.rootless",
    "engine.eventlog.archive.archiver",
}
PROBE = """
import os, sys

def stop_at_work(frame, event, function):
    is_main = event == "call" and frame.f_code.co_name == "main"
    if is_main or (event == "c_call" and function in (os.fork, os.open) and frame.f_code.co_filename == "program"):
        sys.setprofile(None)
        exec("lazy import colorsys", {})
        print("colorsys" in sys.modules, sorted(sys.lazy_modules), flush=True)
        os._exit(0)

__file__ = "program"
program = compile(sys.stdin.read(), __file__, "exec")
sys.setprofile(stop_at_work)
exec(program)
"""
"""Runs a program up to its first work. Prints whether a lazy import then loads at once, and which are pending."""


def probe(program: str) -> str:
    command = [sys.executable, "-I", "-S", "-c", PROBE, import_path(), "1", "", ""]
    with_path = f"import sys; sys.path[:0] = sys.argv[1].split(':')\n{program}"
    return subprocess.run(command, input=with_path, capture_output=True, text=True, check=True).stdout.strip()


def test_every_interpreter_that_the_engine_starts_is_listed() -> None:
    assert {name for name, path in modules().items() if "sys.executable" in path.read_text()} == {
        *CONFINED,
        *UNCONFINED,
    }


@pytest.mark.parametrize("starter", CONFINED)
def test_nothing_is_lazy_in_a_process_that_is_confined_or_enters_a_container(starter: str) -> None:
    """A lazy import would run at its first use, where it fails, or could load an image's code (CVE-2019-14271)."""
    assert probe(CONFINED[starter]) == "True []"


def test_the_probe_finds_the_lazy_imports_of_the_standard_library() -> None:
    is_eager, _, pending = probe("import contextlib\ndef main(): ...\nmain()").partition(" ")
    assert (is_eager, "inspect" in pending) == ("False", True)


def test_the_modules_of_the_fuzzers_have_the_syntax_of_their_python() -> None:
    """atheris has no build for Python 3.15. A module can make its imports lazy with `__lazy_modules__`."""
    loaded = [modules()[name] for name in loaded_by("tests.fuzz.targets") if name in modules()]
    assert len(loaded) > 100
    for path in (*loaded, *Path(ROOT, "tests/fuzz").glob("*.py")):
        tree = ast.parse(path.read_text(), str(path), feature_version=(3, 14))
        assert not any(getattr(node, "is_lazy", False) for node in ast.walk(tree)), path
