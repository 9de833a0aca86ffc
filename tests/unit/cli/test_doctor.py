"""`ishmaeld doctor` as a client with few rights."""

import pytest

from engine.cli import doctor, subcommands
from engine.config.daemon import ConfigError, DaemonConfig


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


def test_the_socket_of_the_unit_is_found_beside_a_tcp_host_in_the_file(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("DOCKER_HOST", raising=False)
    config = DaemonConfig(hosts=("tcp://127.0.0.1:2375",))
    parse = subcommands.parser().parse_args
    assert doctor.unix_socket(config, parse(["doctor"])) == doctor.unix_socket(DaemonConfig(), parse(["doctor"]))
    with pytest.raises(ConfigError, match="no unix socket"):
        doctor.unix_socket(config, parse(["doctor", "--config-file=/srv/other.json"]))
