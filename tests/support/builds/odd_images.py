"""Base images with unusual files and settings."""

from tests.support.engine import Daemon
from tests.twin import dockerfiles


def load_odd_images(daemon: Daemon) -> None:
    for name, image in dockerfiles.odd_images().items():
        if daemon.request("GET", f"/images/{name}/json")[0] == 404:
            status, output = daemon.request("POST", "/images/load", image.docker_archive(f"{name}:latest"))
            assert status == 200, output
