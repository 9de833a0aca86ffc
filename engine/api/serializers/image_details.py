"""The parts of an image's document that need more than its state: its index, its manifests and their users.

Source: moby daemon/containerd/image_list.go.
"""

from __future__ import annotations

from collections import Counter
from typing import Any

from engine.aggregates.image.image import ImageState
from engine.aggregates.values.ids import ChainID
from engine.aggregates.values.image.manifest import descriptor
from engine.api.serializers import image_manifests
from engine.api.serializers import images as serializers
from engine.api.serializers.times import rfc3339_nano
from engine.config.daemon import DaemonConfig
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
        version: ApiVersion,
        layer_uses: Counter[ChainID] | None,
        *,
        manifests: bool,
        identity: bool,
    ) -> dict[str, Any]:
        """Return an entry of the list. The size of shared layers is computed only if `layer_uses` is given."""
        containers = len(self._views.containers.using_image(state.image_id))
        facts = serializers.ListFacts(containers=containers, shared=layer_uses)
        target = await self._target(state, version, manifests=manifests, identity=identity)
        return serializers.summary(state, facts, version) | target

    async def inspection(self, state: ImageState, name: str, version: ApiVersion, *, manifests: bool) -> dict[str, Any]:
        document = serializers.inspect(state, await self._images.configs.read(state), self._config, version)
        document["Metadata"]["LastUsedTime"] = rfc3339_nano(self._views.image_uses.get(state.image_id).used_at)
        if version >= (1, 53):
            document |= self._identity(state)
        return document | await self._target(state, version, manifests=manifests, identity=False, name=name)

    async def _target(
        self, state: ImageState, version: ApiVersion, *, manifests: bool, identity: bool, name: str = ""
    ) -> dict[str, Any]:
        """Return `Descriptor`, what the image's name stands for (possibly an index), and `Manifests` if requested."""
        if self._config.classic_store:
            return {}
        images = self._views.images
        index = images.main_index(state, name)
        fields: dict[str, Any] = {}
        target = state.indexes[index].index if index else state.manifest
        if target is not None and version >= (1, 48):
            fields["Descriptor"] = descriptor(target)
        if manifests and index and not state.indexes[index].is_single_manifest:
            local = {
                image.indexes[index].manifest.digest: self._local_image(image, identity=identity)
                for image in images.of_index(index)
            }
            entries = await self._images.configs.entries(index)
            fields["Manifests"] = [image_manifests.of_entry(entry, local, index) for entry in entries]
        elif manifests and target is not None:
            as_named = state.as_in(index).with_platform_in(index) if index else state
            fields["Manifests"] = [image_manifests.of_image(self._local_image(as_named, identity=identity))]
        elif manifests:
            fields["Manifests"] = []
        return fields

    def _local_image(self, state: ImageState, *, identity: bool) -> image_manifests.LocalImage:
        containers = tuple(container.container_id for container in self._views.containers.using_image(state.image_id))
        return image_manifests.LocalImage(
            state=state, containers=containers, identity=self._identity(state) if identity else {}
        )

    def _identity(self, state: ImageState) -> dict[str, Any]:
        """Return the field `Identity`, if the image has one."""
        if self._config.classic_store:
            return {}
        return serializers.identity(state, self._views.images.repositories_of(state))
