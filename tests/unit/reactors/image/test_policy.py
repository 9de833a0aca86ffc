"""The image policy fails closed, in cases that a real registry and installation make slow or impossible to test."""

import json
import sys
from collections.abc import AsyncIterator
from unittest import mock

import pytest
import trio
import trio.testing

from engine.aggregates.decider import Cause
from engine.aggregates.image.image import ImageState
from engine.aggregates.values.ids import Digest, ImageID
from engine.aggregates.values.image.reference import parse
from engine.config.image_policy import read
from engine.drivers.linux.signatures.verifier import SandboxedVerifier
from engine.projections.images import Images
from engine.reactors.image.policy import PolicyEnforcer, PolicyError

DIGEST = Digest("sha256:" + "cafe" * 16)
KEYLESS = {"signed-by": [{"identity": "carol@example.com", "issuer": "https://example.com"}]}


def enforcer_for(chunk_count: int) -> PolicyEnforcer:
    """Return one whose registry has one signature, and sends a byte of it every second."""

    async def blob(*_: object) -> AsyncIterator[bytes]:
        for _number in range(chunk_count):
            await trio.sleep(1)
            yield b" "

    layer = {"mediaType": "application/vnd.dev.cosign.simplesigning.v1+json", "digest": DIGEST}
    policy = read({"default": "accept", "repositories": {"docker.io/library": KEYLESS}, "trusted-root": "/root.json"})
    registry = mock.AsyncMock(blob=blob)
    registry.manifest.return_value.body = json.dumps({"layers": [layer]}).encode()
    registry.referrers.return_value = b"{}"
    store = mock.Mock(log=mock.AsyncMock())
    store.views.images = Images()
    return PolicyEnforcer(store, registry, SandboxedVerifier(mock.Mock()), policy)


async def test_a_signature_download_that_is_too_slow_is_abandoned(autojump_clock: trio.testing.MockClock) -> None:
    with pytest.raises(PolicyError, match="took more than 60 seconds"):
        await enforcer_for(100_000).verify(parse("alpine"), [DIGEST], None, Cause(actor="test", correlation=""))


async def test_an_identity_without_the_library_is_refused(
    autojump_clock: trio.testing.MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(sys.modules, "sigstore", None)
    with pytest.raises(PolicyError, match=r"pip install 'ishmael\[sigstore\]'"):
        await enforcer_for(1).verify(parse("alpine"), [DIGEST], None, Cause(actor="test", correlation=""))


async def test_an_id_cannot_stand_in_for_a_protected_name() -> None:
    image = ImageState(image_id=ImageID(DIGEST))
    assert not await enforcer_for(0).allows_use("cafe", image)
    assert await enforcer_for(0).allows_use("cafecafecafe", image)
