"""`ishmaeld doctor` as a client with few rights."""

from __future__ import annotations

import pytest

from engine.cli import doctor
from engine.config.daemon import ConfigError


def test_a_read_only_client_is_told_which_checks_were_skipped(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def request(_socket: str, method: str, path: str, **_: object) -> bytes:
        if method != "GET":
            raise ConfigError("authorization denied")
        return {"/health": b'{"Conditions": []}', "/drift": b"[]"}[path]

    monkeypatch.setattr(doctor, "_request", request)
    assert doctor._query_engine("socket", repair=False) == ((), ())
    assert "no container was tried" in capsys.readouterr().err
