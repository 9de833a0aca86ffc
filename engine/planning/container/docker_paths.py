"""Warns about bind mounts of /var/lib/docker if this engine stores its data elsewhere. Pure.

Log collectors, for example, mount that directory and expect the logs of containers in it.
"""

from collections.abc import Iterator
from pathlib import PurePosixPath

from engine.aggregates.values.container.config import HostConfig
from engine.planning.snapshot import normalized

DOCKER_ROOT = PurePosixPath("/var/lib/docker")


def docker_root_warnings(host: HostConfig, data_root: str) -> Iterator[str]:
    """Yield a warning for each bind in /var/lib/docker, unless that is this engine's data root or lies in it."""
    sources = [bind.partition(":")[0] for bind in host.binds or ()]
    sources += (mount.source for mount in host.mounts or () if mount.type == "bind")
    for path in dict.fromkeys(PurePosixPath(normalized(source)) for source in sources if source.startswith("/")):
        if path.is_relative_to(DOCKER_ROOT) and not path.is_relative_to(data_root):
            own_path = PurePosixPath(data_root, path.relative_to(DOCKER_ROOT))
            yield f"{path} is in Docker's data root, which has no files of this engine. Its own are in {own_path}."
