"""Runs clients of the engine's API inside containers."""

from pathlib import Path

from tests.support.engine import Engine
from tests.support.servers.registry import tool

_PROGRAM_FOLDERS = [path for path in ("/usr", "/lib", "/lib64") if Path(path).exists()]  # arm64 has no /lib64
HOST_PROGRAMS = tuple(word for path in _PROGRAM_FOLDERS for word in ("-v", f"{path}:{path}:ro"))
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
