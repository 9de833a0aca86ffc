"""An attacker's code in the place of the copier and of the shipper."""

import json
import os
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from tests.architecture.imports import ROOT

pytestmark = [pytest.mark.root, pytest.mark.parametrize("has_landlock", [True, False])]
PROGRAM = """
import json, os, resource, socket, sys, types
from engine.drivers.linux.logging.shipper.sandbox import enter_sandbox
from engine.drivers.linux.runtime.copier_policy import copier_sandbox
from engine.drivers.linux.supervisor.server import copier_link
from tests.linux.sandbox.intruder import attempt

fields = json.load(sys.stdin)
if not fields["has_landlock"]:
    import tests.linux.sandbox.no_landlock

def attack():
    print(json.dumps(attempt({**fields, "resource": resource})), flush=True)

if fields["process"] == "shipper":
    enter_sandbox([fields["credentials"]])
    attack()
else:
    copier_link.copier.Copier = lambda control: types.SimpleNamespace(run=attack)
    copier_link._become_copier(socket.socket(), copier_sandbox())
"""
NEEDED = ["import ssl, colorsys; ssl.create_default_context()"]
ESCAPES = [
    "open(secret)",
    "open(f'/proc/{victim}/environ')",
    "open('/etc/shadow')",
    "open('/etc/hosts', 'a')",
    "open('/new', 'w')",
    "open(credentials, 'a')",
    "open_by_handle('/usr')",
    "os.execv('/bin/true', ['true'])",
    "os.fork() or os._exit(0)",
    "os.kill(victim, 0)",
    "checked(libc.tgkill(victim, victim, 0))",
    "resource.prlimit(victim, resource.RLIMIT_NOFILE)",
    "os.setpriority(os.PRIO_PROCESS, victim, 19)",
    "socket.socket(socket.AF_UNIX)",
    "socket.socketpair(socket.AF_UNIX, socket.SOCK_DGRAM)",
    "checked(libc.unshare(0x10000000))",
]
SHIPPING = ["open(credentials)", "socket.create_connection(('127.0.0.1', port))"]


@pytest.mark.parametrize(("process", "user", "allowed"), [("copier", 65534, NEEDED), ("shipper", 0, NEEDED + SHIPPING)])
def test_the_log_process_has_only_the_rights_that_logging_needs(
    tmp_path: Path, process: str, user: int, allowed: list[str], has_landlock: bool
) -> None:
    (tmp_path / "secret").touch(0o644)
    (tmp_path / "credentials").touch(0o600)
    os.chown(tmp_path / "credentials", 1000, 1000)
    with (
        socket.create_server(("127.0.0.1", 0)) as server,
        subprocess.Popen(["cat"], stdin=subprocess.PIPE, user=user, group=user) as victim,
    ):
        fields = {
            "process": process,
            "has_landlock": has_landlock,
            "statements": NEEDED + SHIPPING + ESCAPES,
            "secret": str(tmp_path / "secret"),
            "credentials": str(tmp_path / "credentials"),
            "victim": victim.pid,
            "port": server.getsockname()[1],
        }
        command = [sys.executable, "-c", PROGRAM]
        result = subprocess.run(
            command, input=json.dumps(fields), cwd=ROOT, capture_output=True, text=True, check=False
        )
    assert result.stdout, result.stderr
    assert json.loads(result.stdout) == allowed
