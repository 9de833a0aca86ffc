"""What a plugin of the docker CLI loads and starts. Users wait for both."""

import importlib
import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from engine.cli.plugins.client import Client
from engine.cli.plugins.launch import METADATA_COMMAND, SUMMARIES
from engine.version import ENGINE_VERSION
from tests.architecture.imports import ROOT

DIALER = """
import os, sys
for line in sys.stdin.buffer:
    if line == b"\\r\\n":
        body = str(os.getpid()).encode()
        os.write(1, b"HTTP/1.1 200 OK\\r\\nContent-Length: %d\\r\\n\\r\\n%s" % (len(body), body))
"""
"""Stands for `docker system dial-stdio`, and answers every request with its pid."""


@pytest.mark.parametrize("name", SUMMARIES)
def test_metadata_is_answered_without_importing_the_plugin_or_a_library(name: str) -> None:
    program = (
        "import sys; before = set(sys.modules)\n"
        f"from engine.cli.plugins.launch import {name}; {name}(); print(*sorted(sys.modules.keys() - before))"
    )
    output = subprocess.check_output([sys.executable, "-S", "-c", program, METADATA_COMMAND], cwd=ROOT, text=True)
    metadata, loaded = output.splitlines()
    plugin = importlib.import_module(f"engine.cli.plugins.{name}{'.command' if name == 'backup' else ''}").PLUGIN
    assert json.loads(metadata) == {
        "SchemaVersion": "0.1.0",
        "Vendor": "Ishmael",
        "Version": ENGINE_VERSION,
        "ShortDescription": plugin.summary,
    }
    assert loaded == "engine engine.cli engine.cli.plugins engine.cli.plugins.launch engine.version"


@pytest.fixture
def client(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Client:
    monkeypatch.setattr("engine.cli.plugins.client.IDLE_S_MAX", 3600)
    (tmp_path / "dialer.py").write_text(DIALER)
    return Client(sys.executable, [str(tmp_path / "dialer.py")])


def test_requests_share_one_dialer_until_it_ends(client: Client) -> None:
    first = client.json("GET", "/a")
    assert client.json("GET", "/b") == first
    os.kill(first, 9)
    os.waitid(os.P_PID, first, os.WEXITED | os.WNOWAIT)
    assert client.json("GET", "/c") != first


def test_a_connection_that_was_idle_for_too_long_is_ended(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    first = client.json("GET", "/a")
    monkeypatch.setattr("engine.cli.plugins.client.IDLE_S_MAX", 0)
    assert client.json("GET", "/b") != first
    assert not Path(f"/proc/{first}").exists()


def test_a_connection_with_an_unread_response_is_neither_shared_nor_used_again(client: Client) -> None:
    first = client.json("GET", "/a")
    with client.request("GET", "/stream"):
        second = client.json("GET", "/b")
    assert client.json("GET", "/c") == second != first
    assert not Path(f"/proc/{first}").exists()


@pytest.mark.filterwarnings("ignore:This process:DeprecationWarning")
def test_a_forked_process_leaves_the_connection_of_its_parent_alone(client: Client) -> None:
    first = client.json("GET", "/a")
    if not (child := os.fork()):
        try:
            os._exit(0 if client.json("GET", "/b") != first else 1)
        finally:
            os._exit(2)
    assert os.waitpid(child, 0)[1] == 0
    assert client.json("GET", "/c") == first
