"""Runs clients of the engine's API inside containers."""

from __future__ import annotations

from pathlib import Path

from tests.support.engine import Engine
from tests.support.servers.registry import tool

HOST_PROGRAMS = ("-v", "/usr:/usr:ro", "-v", "/lib:/lib:ro", "-v", "/lib64:/lib64:ro")
SCRIPT = Path(__file__).with_name("socket_client.py")


def docker_cli_mounts() -> list[str]:
    """Return the bind mounts that give busybox the command `docker`."""
    return [*HOST_PROGRAMS[1::2], f"{tool('docker')}:/bin/docker:ro"]


def docker_cli_options() -> list[str]:
    """Return these mounts as options of `docker run`."""
    return [f"--volume={mount}" for mount in docker_cli_mounts()]


def docker_cli_image() -> str:
    """Return options of `docker run` and an image that stand for `docker:cli`."""
    return f"-v {' -v '.join(docker_cli_mounts())} busybox"


def run_client(engine: Engine, socket: Path, request: str, *options: str) -> str:
    """Run socket_client.py in a container with a socket, and return the output of `docker run`.

    The request is `TRICK METHOD PATH`, and the options are those of `docker run`.
    """
    mounts = (*HOST_PROGRAMS, "-v", f"{SCRIPT}:/client.py:ro", "-v", f"{socket}:/var/run/docker.sock")
    command = ("/usr/bin/python3", "-S", "/client.py", *request.split())
    network = () if any(option.startswith("--network=") for option in options) else ("--network=none",)
    return engine.out("run", *network, *mounts, *options, "busybox", *command).strip()
