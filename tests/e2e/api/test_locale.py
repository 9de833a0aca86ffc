"""On a host whose locale is Latin-1, the engine and its commands still use UTF-8, as dockerd does."""

import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.clients.cli_plugins import install_cli_plugins
from tests.support.clients.locales import LATIN_1, compile_locale
from tests.support.engine import Engine, running_engine

pytestmark = [pytest.mark.slow, pytest.mark.real_processes]
TEXT = "Größe-€"
"""Latin-1 has other bytes for two of its letters, and none for the last."""


@pytest.fixture(scope="module")
def module_engine(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Engine]:
    with pytest.MonkeyPatch.context() as patch:
        for name, value in compile_locale(LATIN_1, tmp_path_factory.mktemp("locales")).items():
            patch.setenv(name, value)
        with running_engine() as engine:
            yield engine


@pytest.mark.parametrize("name", ["Größe", TEXT])
def test_a_bind_mount_shows_the_folder_with_that_name(engine: Engine, tmp_path: Path, name: str) -> None:
    (tmp_path / name).mkdir()
    (tmp_path / name / "file").write_text("content")
    assert engine.out("run", "--rm", "-v", f"{tmp_path / name}:/{name}", "busybox", "cat", f"/{name}/file") == "content"
    assert os.listdir(tmp_path) == [name]


def test_processes_get_their_texts_unchanged_and_no_setting_of_ours(engine: Engine) -> None:
    engine.cli("run", "-d", "--name=web", f"--env=A={TEXT}", f"--workdir=/{TEXT}", "busybox", "sleep", "1000")
    assert engine.out("exec", "web", "sh", "-c", f'echo "$A" "$PWD" {TEXT}') == f"{TEXT} /{TEXT} {TEXT}"
    for environment in (engine.out("exec", "web", "env"), engine.out("exec", "web", "cat", "/proc/1/environ")):
        variables = environment.replace("\0", "\n").splitlines()
        assert f"A={TEXT}" in variables
        assert {variable.partition("=")[0] for variable in variables} == {"A", "HOME", "HOSTNAME", "PATH"}


def test_the_plugins_and_replay_read_and_print_utf8(engine: Engine) -> None:
    install_cli_plugins(engine)
    engine.cli("run", "--name=web", f"--label=note={TEXT}", "busybox", "sh", "-c", f"echo {TEXT}; exit 1", check=False)
    assert TEXT in engine.out("why", "web")
    assert TEXT in engine.cli("why", TEXT, check=False).stderr
    assert TEXT in engine.replay("why", "web").stdout
    assert TEXT in engine.replay("why", TEXT).stderr


def test_a_plugin_refuses_a_name_that_is_not_utf8(engine: Engine) -> None:
    install_cli_plugins(engine)
    done = engine.cli("why", os.fsdecode(b"M\xfcller"), check=False)
    assert (done.returncode, done.stderr.partition(":")[0]) == (1, "an argument is not valid UTF-8")
