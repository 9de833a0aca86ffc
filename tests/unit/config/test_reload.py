"""Which options a reload applies, and how it is recorded."""

import logging
from pathlib import Path

import pytest

from engine.config import options
from engine.config.daemon import ConfigError, DaemonConfig, RuntimeConfig
from engine.config.reload import RELOADABLE, attributes, log_level, needing_restart, reloaded


def test_only_reloadable_settings_are_applied() -> None:
    read = DaemonConfig(labels=("a=b",), debug=True, icc=False, data_root="/elsewhere")
    now = reloaded(DaemonConfig(cgroup_driver="systemd"), read)
    assert now == DaemonConfig(labels=("a=b",), debug=True, cgroup_driver="systemd")
    assert needing_restart(DaemonConfig(), read) == ("data-root", "icc")


def test_every_reloadable_setting_is_in_the_event() -> None:
    """By its key in daemon.json."""
    config = DaemonConfig(runtimes={"a": RuntimeConfig(path="/a"), "b": RuntimeConfig(path="/b")})
    reported = attributes(config)
    assert {name.removesuffix("_s").removesuffix("_bytes").replace("_", "-") for name in RELOADABLE} == set(reported)
    assert reported["runtimes"] == "a:/a b:/b"
    assert reported["labels"] == "[]"


def test_debug_overrides_the_log_level() -> None:
    assert log_level(DaemonConfig(log_level="warn")) == logging.WARNING
    assert log_level(DaemonConfig(log_level="warn", debug=True)) == logging.DEBUG


def test_a_file_that_has_become_empty_removes_no_rules(tmp_path: Path) -> None:
    file = tmp_path / "daemon.json"
    file.write_text('{"authorization-rules": []}')
    reread = options.rereader(options.parser().parse_args(["--config-file", str(file)]))
    file.write_text("")
    with pytest.raises(ConfigError, match="is empty or missing"):
        reread()
    file.write_text("{}")
    assert reread().authorization_rules is None


def test_the_kind_of_image_store_waits_for_a_restart() -> None:
    first, read = DaemonConfig(), DaemonConfig(features={"containerd-snapshotter": False})
    assert (reloaded(first, read).classic_store, reloaded(read, first).classic_store) == (False, True)
    assert needing_restart(first, read) == ("containerd-snapshotter",)


def test_a_variable_turns_undo_off_unless_the_file_has_that_key(monkeypatch: pytest.MonkeyPatch) -> None:
    """ishmael:dind sets it, so that the engine reads and reloads a mounted file itself."""
    monkeypatch.setenv("ISHMAEL_UNDO", "0")
    assert not options.merge({}, '{"labels": ["a=b"]}').undo.enabled
    assert options.merge({}, '{"undo": {"enabled": true}}').undo.enabled
