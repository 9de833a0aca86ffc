"""The code pack changes nothing but documentation, and never hides a change of the source."""

from __future__ import annotations

import importlib
import os
import subprocess
import sys
import traceback
from pathlib import Path
from types import ModuleType

import pytest

from engine.daemon.code_pack import packed
from engine.daemon.code_packer import write_pack

SOURCE = f'''"""Documented."""
import functools

@functools.singledispatch
def weigh(whale: object) -> str:
    """Documented."""
    {chr(10) * 200}
    assert whale is None, "not a whale"

@weigh.register
def _(whale: int) -> str:
    return "heavy"
'''


def imported(pack: Path) -> ModuleType:
    try:
        with packed(str(pack)):
            return importlib.import_module("pequod.hold")
    finally:
        sys.modules.pop("pequod", None)
        sys.modules.pop("pequod.hold", None)


@pytest.fixture
def pack(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A package that was packed in one folder and moved to another."""
    (package := tmp_path / "built/pequod").mkdir(parents=True)
    (package / "__init__.py").touch()
    (package / "hold.py").write_text(SOURCE)
    monkeypatch.syspath_prepend(package.parent)
    write_pack([importlib.import_module("pequod"), imported(tmp_path / "none")], path=str(tmp_path / "pack"))
    monkeypatch.syspath_prepend(package.parent.rename(tmp_path / "installed"))
    return tmp_path / "pack"


def test_packed_code_works_and_has_tracebacks(pack: Path) -> None:
    hold = imported(pack)
    assert "Documented" not in f"{hold.__doc__}{hold.weigh.__doc__}"
    assert hold.weigh(1) == "heavy"
    with pytest.raises(AssertionError) as failure:
        hold.weigh("cod")
    last = traceback.extract_tb(failure.tb)[-1]
    assert last.filename == hold.__file__ == f"{pack.parent}/installed/pequod/hold.py"
    assert (last.line, last.colno) == ('assert whale is None, "not a whale"', None)


def test_a_changed_or_deleted_source_wins(pack: Path) -> None:
    (source := pack.parent / "installed/pequod/hold.py").write_text(SOURCE.replace("heavy", "heavier"))
    assert imported(pack).weigh(1) == "heavier"
    source.unlink()
    importlib.invalidate_caches()
    with pytest.raises(ModuleNotFoundError):
        imported(pack)


def test_generated_methods_come_from_the_pack_and_others_are_compiled(tmp_path: Path) -> None:
    """In new processes, because this one has imported both libraries."""
    program = """
import sys
from engine.daemon import code_pack, code_packer
texts = code_packer.watch_generators()
with code_pack.packed(sys.argv[1]):
    import attrs, dataclasses
    boats = [make("Boat", [sys.argv[2]]) for make in (attrs.make_class, dataclasses.make_dataclass)]
print(*[boat("pequod") for boat in boats], any(f"self.{sys.argv[2]}" in text for text in texts))
if sys.argv[3:]:
    code_packer.write_pack([attrs, sys.modules["attr._make"], dataclasses], texts, sys.argv[1])
"""

    def run(*arguments: str) -> list[str]:
        command = [sys.executable, "-c", program, str(tmp_path / "pack"), *arguments]
        return subprocess.check_output(command, text=True).split()

    assert run("mast", "write") == ["Boat(mast='pequod')", "Boat(mast='pequod')", "True"]
    assert run("mast") == ["Boat(mast='pequod')", "Boat(mast='pequod')", "False"]
    assert run("hull") == ["Boat(hull='pequod')", "Boat(hull='pequod')", "True"]


def test_a_pack_that_was_cut_or_zeroed_is_ignored(pack: Path) -> None:
    whole = pack.read_bytes()
    for size in range(0, len(whole), 7):
        for damaged in (whole[:size], bytes(size)):
            pack.write_bytes(damaged)
            assert imported(pack).weigh(1) == "heavy"


def test_only_its_owner_can_write_a_pack_whatever_the_umask(tmp_path: Path) -> None:
    before = os.umask(0)
    try:
        write_pack([], path=str(pack := tmp_path / "__pycache__/pack"))
    finally:
        os.umask(before)
    assert (pack.stat().st_mode & 0o777, pack.parent.stat().st_mode & 0o777) == (0o644, 0o755)
