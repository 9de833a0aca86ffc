"""Small documents of images cannot become large in memory."""

import json

import pytest

from engine.aggregates.values.ids import Digest
from engine.aggregates.values.image.manifest import parse_image_config, parse_manifest
from engine.lib.errors import Rejected
from engine.reactors.image.image_configs import ImageConfigs


def document(**fields: object) -> bytes:
    return json.dumps({"rootfs": {}, **fields}, separators=(",", ":")).encode()


def test_documents_with_too_many_values_are_refused() -> None:
    for parse in (parse_image_config, parse_manifest):
        with pytest.raises(Rejected, match="more than 250000 values"):
            parse(document(unknown=[{}] * 250_000))
    with pytest.raises(Rejected, match="history has more than"):
        parse_image_config(document(history=[{}] * 50_001))


def test_an_image_may_expose_every_port() -> None:
    ports: dict[str, object] = {f"{port}/{protocol}": {} for port in range(1, 65536) for protocol in ("tcp", "udp")}
    assert parse_image_config(document(config={"ExposedPorts": ports})).config.exposed_ports == ports


async def test_large_documents_displace_each_other_in_the_cache() -> None:
    reads = []

    class Blobs:
        async def read(self, digest: Digest) -> bytes:
            reads.append(digest)
            return document(unknown=[0] * (200_000 if digest.startswith("large") else 1))

    configs = ImageConfigs(Blobs())
    for name in ("small", "large1", "small", "large2", "small", "large1"):
        await configs.entries(Digest(name))
    assert reads == ["small", "large1", "large2", "large1"]
