"""Gives a served engine images and containers."""

import json

from engine.aggregates.container.commands import CreateContainer, ReportStarted, StartContainer
from engine.aggregates.values.container.config import ContainerConfig, HostConfig
from engine.aggregates.values.ids import ContainerID, short
from tests.support.images import TestImage
from tests.support.served_engine import TestEngine


async def pulled(engine: TestEngine, name: str, image: TestImage) -> str:
    """Add an image with a name of Docker Hub. Return its manifest's digest."""
    repository, _, tag = name.partition(":")
    manifest_digest = engine.registry.push(f"docker.io/library/{repository}", tag or "latest", image)
    await engine.lines("POST", f"/images/create?fromImage={repository}&tag={tag or 'latest'}")
    return str(manifest_digest)


async def container(engine: TestEngine, image_name: str, *, running: bool = False) -> ContainerID:
    image = engine.store.views.images.find(image_name)
    container_id = ContainerID(engine.store.entropy.hex_id())
    await engine.execute(
        CreateContainer(
            container_id=container_id, at=1, name=short(container_id), image_id=image.image_id, layers=image.chain,
            config=ContainerConfig(image=image_name), env=None, host=HostConfig(), networks=(), mounts=(),
            platform="linux", runtime="native",
        )
    )  # fmt: skip
    if running:
        await engine.execute(StartContainer(container_id=container_id, at=2))
        await engine.execute(ReportStarted(container_id=container_id, run=1, at=3, pid=4711, endpoints=(), ports=()))
    return container_id


def blob_sizes(manifest: bytes) -> list[int]:
    """Return the bytes of an image's configuration, and then those of its layers' blobs."""
    document = json.loads(manifest)
    return [blob["size"] for blob in (document["config"], *document["layers"])]
