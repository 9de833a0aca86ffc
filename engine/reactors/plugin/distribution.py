"""Pulls and pushes plugins. A registry stores a plugin like an image, but with a plugin configuration blob."""

import hashlib
from collections.abc import AsyncIterator
from functools import partial

import msgspec
from msgspec.structs import replace

from engine.aggregates.decider import Cause
from engine.aggregates.plugin import Release
from engine.aggregates.values.ids import Digest, short
from engine.aggregates.values.image import manifest as manifests
from engine.aggregates.values.image.descriptor import DOCKER_MANIFEST, Descriptor
from engine.aggregates.values.image.platform import Platform
from engine.aggregates.values.image.reference import Reference
from engine.aggregates.values.plugins import CONFIG_BYTES_MAX, CONFIG_MEDIA_TYPE, parse_config
from engine.drivers.interfaces.plugins import PluginFiles
from engine.drivers.interfaces.registry import Credentials, Registry
from engine.lib.errors import Reason, Rejected
from engine.reactors.image import progress
from engine.reactors.image.policy import PolicyEnforcer
from engine.reactors.image.progress import Emit


class Remote:
    """Pulls and pushes one plugin reference with one user's credentials. Methods raise Rejected or DriverError."""

    def __init__(
        self, registry: Registry, files: PluginFiles, reference: Reference, credentials: Credentials | None
    ) -> None:
        self._registry = registry
        self._files = files
        self._reference = reference
        self._credentials = credentials

    async def describe(self, platform: Platform, enforcer: PolicyEnforcer, cause: Cause) -> tuple[Release, Digest]:
        """Fetch a plugin's manifest and configuration, but not its layers, and check them against the image policy.

        Returns:
            The release, which has no root file system (`tree`) yet, and the digest of its manifest or index.
        """
        await enforcer.check_pull(self._reference, cause)
        remote = await self._registry.manifest(self._reference, self._credentials)
        digests = [remote.descriptor.digest]
        manifest = manifests.parse_manifest(remote.body, remote.descriptor.media_type)
        if isinstance(manifest, manifests.ImageIndex):
            chosen = replace(self._reference, tag="", digest=manifests.choose(manifest, platform).descriptor.digest)
            digests.append(Digest(chosen.digest))
            manifest = manifests.parse_manifest((await self._registry.manifest(chosen, self._credentials)).body)
        if not isinstance(manifest, manifests.Manifest) or manifest.config.media_type != CONFIG_MEDIA_TYPE:
            raise Rejected(Reason.INVALID, f"did not find plugin config for specified reference {self._reference}")
        signature = await enforcer.verify(self._reference, digests, self._credentials, cause)
        body = b""
        async for chunk in self._blob(manifest.config):
            body += chunk
            if len(body) > CONFIG_BYTES_MAX:
                break
        config = parse_config(body)
        if _descriptor("", body).digest != manifest.config.digest:
            raise Rejected(Reason.INVALID, f"plugin config verification failed for digest {manifest.config.digest}")
        release = Release(reference=str(self._reference), config=config, layers=manifest.layers, signature=signature)
        return release, remote.descriptor.digest

    async def download(self, release: Release, emit: Emit) -> None:
        """Download the release's layers, and unpack them into its root file system (`release.tree`)."""

        async def reported(layer: Descriptor) -> AsyncIterator[bytes]:
            await emit(progress.update(short(layer.digest), "Downloading"))
            async for chunk in self._blob(layer):
                yield chunk
            await emit(progress.update(short(layer.digest), "Download complete"))

        await self._files.unpack(release.tree, [(layer, reported(layer)) for layer in release.layers])

    async def upload(self, release: Release, emit: Emit) -> None:
        reference = self._reference
        credentials = self._credentials
        config = msgspec.json.encode(release.config)

        async def config_from(offset: int) -> AsyncIterator[bytes]:
            yield config[offset:]

        await emit(progress.status(f"The push refers to repository [{reference.repository}]"))
        for layer in release.layers:
            if not await self._registry.has_blob(reference, layer, credentials):
                await self._registry.push_blob(
                    reference, layer, partial(self._files.blob, release.tree, layer), credentials
                )
            await emit(progress.update(short(layer.digest), "Pushed"))
        config_blob = _descriptor(CONFIG_MEDIA_TYPE, config)
        await self._registry.push_blob(reference, config_blob, config_from, credentials)
        fields = {
            "config": manifests.descriptor(config_blob),
            "layers": list(map(manifests.descriptor, release.layers)),
        }
        body = msgspec.json.encode({"schemaVersion": 2, "mediaType": DOCKER_MANIFEST, **fields})
        pushed = _descriptor(DOCKER_MANIFEST, body)
        await self._registry.push_manifest(reference, pushed, body, credentials)
        await emit(progress.status(f"{reference.tag}: digest: {pushed.digest} size: {pushed.size}"))
        await emit(progress.aux({"Tag": reference.tag, "Digest": pushed.digest, "Size": pushed.size}))

    def _blob(self, descriptor: Descriptor) -> AsyncIterator[bytes]:
        return self._registry.blob(self._reference, descriptor.digest, self._credentials)


def _descriptor(media_type: str, body: bytes) -> Descriptor:
    return Descriptor(
        media_type=media_type, digest=Digest(f"sha256:{hashlib.sha256(body).hexdigest()}"), size=len(body)
    )
