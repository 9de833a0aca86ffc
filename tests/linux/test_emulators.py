"""The platforms for which the host has emulators."""

from pathlib import Path

from engine.drivers.linux.diagnostics.facts import emulated_in

ARM64 = "enabled\ninterpreter /usr/bin/qemu\nflags: POF\noffset 0\nmagic 7f454c460201010000000000000000000200b700\n"


def test_only_emulators_that_work_in_containers_count(tmp_path: Path) -> None:
    (tmp_path / "status").write_text("enabled\n")
    (tmp_path / "arm64").write_text(ARM64)
    (tmp_path / "riscv64").write_text(ARM64.replace("b700", "f300").replace("POF", "P"))
    (tmp_path / "ppc64le").write_text(ARM64.replace("b700", "1500").replace("enabled", "disabled"))
    assert emulated_in(tmp_path) == ("arm64",)
