"""What the engine gives to AppArmor's parser. tests/e2e/security/test_security_options.py tries it where the kernel has
AppArmor."""

from pathlib import Path

import pytest

from engine.drivers.linux.host import apparmor


@pytest.mark.parametrize("family", ["alg", "vsock", "ax25"])
def test_the_default_profile_denies_risky_sockets(family: str) -> None:
    assert f"\n  deny network {family},\n" in apparmor.profile("unconfined")


@pytest.mark.parametrize("rule", ["signal (send,receive)", "ptrace (trace,read,tracedby,readby)"])
def test_processes_with_a_stacked_label_are_peers(rule: str) -> None:
    assert f'\n  {rule} peer="docker-default//&unconfined",\n' in apparmor.profile("unconfined")


async def test_the_profile_of_an_earlier_engine_is_replaced_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(apparmor, "is_loaded", lambda name: True)
    parser, loaded = tmp_path / "parser", tmp_path / "loaded"
    parser.write_text(f"#!/bin/sh\ncat >> {loaded}\n")
    parser.chmod(0o755)
    loaded.touch()
    confinement = apparmor.AppArmor(str(parser))
    for _ in range(2):
        await confinement.ensure_default()
    assert loaded.read_text().count("profile docker-default") == 1
