"""The parts of an image's document that need more than its state: its index, its manifests and their users.

Source: moby daemon/containerd/image_list.go.
"""

from collections import Counter
from typing import Any

from engine.aggregates.image.image import ImageState
from engine.aggregates.values.ids import ChainID
from engine.aggregates.values.image.manifest import descriptor
from engine.aggregates.values.image.reference import parse
from engine.api.serializers import image_manifests
from engine.api.serializers import images as serializers
from engine.api.serializers.times import rfc3339_nano
from engine.config.daemon import DaemonConfig
from engine.projections.images import Names, Resolved
from engine.projections.views import Views
from engine.reactors.image.reactor import ImageReactor
from engine.version import ApiVersion


class ImageSerializer:
    """Makes the documents of `docker images` and `docker image inspect`."""

    def __init__(self, views: Views, images: ImageReactor, config: DaemonConfig) -> None:
        self._views = views
        self._images = images
        self._config = config

    async def summary(
        self,
        state: ImageState,
        names: Names,
        version: ApiVersion,
        layer_uses: Counter[ChainID] | None,
        *,
        manifests: bool,
        identity: bool,
    ) -> dict[str, Any]:
        """Return an entry of the list. The size of shared layers is computed only if `layer_uses` is given."""
        resolved = self._as_listed(state, names)
        platforms = self._views.images.choices(resolved.target) if names.all else [resolved]
        image_ids = {choice.image.image_id for choice in platforms}
        containers = sum(len(self._views.containers.using_image(image_id)) for image_id in image_ids)
        facts = serializers.ListFacts(containers=containers, shared=layer_uses)
        target = await self._target(resolved, version, manifests=manifests, identity=identity)
        return serializers.summary(state, self._current_first(names, resolved), facts, version) | target

    async def inspection(self, resolved: Resolved, version: ApiVersion, *, manifests: bool) -> dict[str, Any]:
        state = resolved.image
        names = self._views.images.names_of(state.image_id)
        if not names.all or (resolved.name and resolved.name not in names.all):
            names = self._views.images.names_leading_to(state.image_id)
        elif not resolved.name and resolved.index is None:
            resolved = self._as_listed(state, names)
        names = self._current_first(names, resolved)
        document = serializers.inspect(state, names, await self._images.configs.read(state), self._config, version)
        document["Metadata"]["LastUsedTime"] = rfc3339_nano(self._views.image_uses.get(state.image_id).used_at)
        if version >= (1, 53):
            document |= self._identity(state)
        return document | await self._target(resolved, version, manifests=manifests, identity=False)

    def _current_first(self, names: Names, resolved: Resolved) -> Names:
        """Put the digests of the shown target first, because scripts take `RepoDigests[0]` to sign or pin an image."""
        repository = parse(resolved.name).repository if resolved.name else ""

        def order(name: str) -> tuple[bool, bool, bool]:
            digest = self._views.images.resolve(name).target.digest
            is_other_repository = not name.startswith(f"{repository}@")
            return (
                digest not in (resolved.target.digest, resolved.digest),
                is_other_repository,
                digest != resolved.target.digest,
            )

        return Names(names.tags, tuple(sorted(names.digests, key=order))) if names.digests[1:] else names

    def _as_listed(self, state: ImageState, names: Names) -> Resolved:
        """Resolve the first name of an image, whose target its row in the list shows."""
        return self._views.images.resolve_image(state, *names.all[:1])

    async def _target(
        self, resolved: Resolved, version: ApiVersion, *, manifests: bool, identity: bool
    ) -> dict[str, Any]:
        """Return `Descriptor`, which describes the index or the manifest, and `Manifests` if requested."""
        if self._config.classic_store:
            return {}
        fields: dict[str, Any] = {}
        document = resolved.index or resolved.manifest
        if document is not None and version >= (1, 48):
            fields["Descriptor"] = descriptor(document.descriptor)
        if manifests and resolved.index is not None:
            images = self._views.images
            local = {choice.digest: self._local_image(choice, identity) for choice in images.choices(resolved.target)}
            attachments = {entry.digest: manifest for entry, manifest in images.attachments(resolved.index)}
            entries = await self._images.configs.entries(resolved.index.descriptor.digest)
            fields["Manifests"] = [image_manifests.of_entry(entry, local, attachments) for entry in entries]
        elif manifests:
            fields["Manifests"] = image_manifests.of_image(self._local_image(resolved, identity))
        return fields

    def _local_image(self, resolved: Resolved, identity: bool) -> image_manifests.LocalImage:
        users = self._views.containers.using_image(resolved.image.image_id)
        return image_manifests.LocalImage(
            resolved=resolved,
            containers=tuple(container.container_id for container in users),
            identity=self._identity(resolved.image) if identity else {},
        )

    def _identity(self, state: ImageState) -> dict[str, Any]:
        """Return the field `Identity`, if the image has one."""
        if self._config.classic_store:
            return {}
        return serializers.identity(state, self._views.images.repositories_of(state))
