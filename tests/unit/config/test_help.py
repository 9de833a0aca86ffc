"""The help of `ishmaeld`, and its messages for invalid arguments."""

import fcntl
from pathlib import Path

import pytest

from engine.cli.main import main


def help_of(capsys: pytest.CaptureFixture[str], *arguments: str) -> str:
    with pytest.raises(SystemExit):
        main([*arguments, "--help"])
    return capsys.readouterr().out


def test_the_help_names_the_other_commands(capsys: pytest.CaptureFixture[str]) -> None:
    output = help_of(capsys)
    assert output.startswith("usage: ishmaeld [OPTION]...\n")
    assert "ishmaeld doctor" in output
    assert "ishmaeld erase" in output


def test_the_doctors_own_options_come_first(capsys: pytest.CaptureFixture[str]) -> None:
    output = help_of(capsys, "doctor")
    assert output.index("--repair [NAME ...]  ") < output.index("--config-file") < output.index("--data-root")


def test_an_engine_that_does_not_answer_is_named_by_its_socket(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    with (tmp_path / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        assert main(["doctor", "--data-root", str(tmp_path), "-H", f"unix://{tmp_path}/none"]) == 2
    assert (
        capsys.readouterr().err == f"no engine at unix://{tmp_path}/none: start it, or specify another socket with -H\n"
    )
