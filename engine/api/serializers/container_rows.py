"""The rows of `docker ps`, cached between requests, because usually only the STATUS column changes.

Without the cache, a list of 100 containers takes four times as long, and the engine does nothing else meanwhile.
"""

from typing import Any

import msgspec

from engine.aggregates.container.state import ContainerState
from engine.api.serializers.container_filters import image_name
from engine.api.serializers.containers import status_text, summary
from engine.api.serializers.image_manifests import manifest_descriptor
from engine.eventlog.store import StateStore


class _Row(msgspec.Struct, frozen=True):
    """A row without its status.

    Attributes:
        inputs: Everything on which the document depends.
    """

    inputs: tuple[object, ...]
    document: dict[str, Any]


class ContainerRows:
    """The cached rows of one engine's API: the last one of each container."""

    def __init__(self, store: StateStore, data_root: str, *, shows_manifests: bool = True) -> None:
        self._store = store
        self._views = store.views
        self._data_root = data_root
        self._shows_manifests = shows_manifests
        self._rows: dict[str, _Row] = {}

    def row(self, state: ContainerState, now_ns: int, api_version: tuple[int, int]) -> dict[str, Any]:
        """Return one element of `GET /containers/json` without sizes."""
        views = self._views
        link_names = views.containers.link_names(state.container_id)
        inputs = (state, api_version, views.images.revision, views.networks.revision, link_names)
        row = self._rows.get(state.container_id)
        if row is None or row.inputs != inputs:
            row = self._rows[state.container_id] = _Row(inputs, self._document(state, api_version))
        return row.document | {"Status": status_text(state, now_ns)}

    def evict_stale_rows(self) -> None:
        """Remove the rows of removed containers when they outnumber the others."""
        containers = self._views.containers
        if len(self._rows) > 2 * len(containers):
            self._rows = {key: row for key, row in self._rows.items() if containers.get(key) is not None}

    def manifest_field(self, state: ContainerState, api_version: tuple[int, int]) -> dict[str, object]:
        """Return `ImageManifestDescriptor`, if the container's image has a manifest."""
        if not self._shows_manifests or api_version < (1, 48):
            return {}
        image = self._views.images.get(state.image_id)
        manifest = image and manifest_descriptor(self._views.images.resolve_image(image, state.config.image))
        return {"ImageManifestDescriptor": manifest} if manifest else {}

    def _document(self, state: ContainerState, api_version: tuple[int, int]) -> dict[str, Any]:
        document = summary(
            self._store.unsealed_if_possible(state).in_data_root(self._data_root),
            now_ns=0,
            image_name=image_name(state, self._views.images),
            networks=self._views.networks,
            api_version=api_version,
            link_names=self._views.containers.link_names(state.container_id),
        )
        return document | self.manifest_field(state, api_version)
