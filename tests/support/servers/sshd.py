"""Debian's sshd on the loopback address of the caller's network namespace, with a user who can run `docker`."""

import os
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.support.engine import ROOT, Engine
from tests.support.servers.registry import tool

PACKAGES = ROOT / ".tools/sshd"
FETCH = """apt-get -qq -o APT::Sandbox::User=root download openssh-server libwrap0
for package in *.deb; do dpkg-deb -x $package .; done"""
START = """mount -t tmpfs none /run; mkdir /run/sshd; mount --bind "$1/passwd" /etc/passwd
LD_LIBRARY_PATH=$(echo "$0"/usr/lib/*-linux-gnu) exec "$0/usr/sbin/sshd" -D -E "$1/log" -f "$1/sshd_config"
"""


def fetch_sshd() -> None:
    """Unpack the server into .tools. Call this outside an engine's network namespace."""
    if not (PACKAGES / "usr/sbin/sshd").exists():
        PACKAGES.mkdir(exist_ok=True)
        subprocess.run(["sh", "-ec", FETCH], cwd=PACKAGES, check=True)


@contextmanager
def running_sshd(engine: Engine, folder: Path) -> Iterator[dict[str, str]]:
    """Serve the host `server` during the block, and yield the environment of a client that can log in there."""
    (folder / "bin").mkdir(parents=True)
    for key in ("host", "user"):
        subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", folder / key], check=True)
    path = f"{folder}/bin:{Path(tool('docker')).parent}:{os.environ['PATH']}"
    (folder / "passwd").write_text(f"deploy:*:0:0::{folder}:/bin/sh\nsshd:*:999:999::/run/sshd:/bin/false\n")
    (folder / "sshd_config").write_text(
        f"ListenAddress 127.0.0.1\nHostKey {folder}/host\nAuthorizedKeysFile {folder}/user.pub\nStrictModes no\n"
        f"SetEnv PATH={path} DOCKER_HOST={engine.host} DOCKER_CONFIG={engine.environment['DOCKER_CONFIG']}\n"
    )
    (folder / "ssh_config").write_text(
        f"HostName 127.0.0.1\nUser deploy\nIdentityFile {folder}/user\nUserKnownHostsFile {folder}/known_hosts\n"
        f"StrictHostKeyChecking accept-new\nLogLevel error\nControlPath {folder}/master\n"
    )
    (folder / "bin/ssh").write_text(f'#!/bin/sh\nexec {shutil.which("ssh")} -F {folder}/ssh_config "$@"\n')
    (folder / "bin/ssh").chmod(0o755)
    environment = engine.environment | {"PATH": path, "DOCKER_HOST": "ssh://server"}
    with subprocess.Popen(["unshare", "--mount", "sh", "-ec", START, PACKAGES, folder]) as server:
        try:
            engine.wait_for(lambda: not subprocess.call(["ssh", "-q", "server", "true"], env=environment))
            yield environment
        finally:
            server.terminate()
