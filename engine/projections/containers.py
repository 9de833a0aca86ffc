"""Containers for `ps` and `inspect`, with indexes for lookups.

The lookup order is Docker's: full id, full name (with or without the leading slash), unique id prefix. A
legacy link gives the linked container an additional name, `web/db`.
"""

from collections.abc import Sequence
from typing import override

from engine.aggregates.container.decide import DECIDER
from engine.aggregates.container.shared_namespaces import Kind, namespace_owners
from engine.aggregates.container.state import ContainerState
from engine.aggregates.values.container.dependencies import SharedNetwork
from engine.aggregates.values.container.links import Link
from engine.aggregates.values.ids import ChainID, ContainerID
from engine.lib.errors import Reason, Rejected
from engine.projections.states import States
from engine.projections.uses import Uses


class Containers(States[ContainerState]):
    """The containers by id, with indexes of their names, projects, links and images.

    Attributes:
        layers: How many containers have each layer, in their root or in a mounted image.
        networks: How many containers name each network: by its id, or by its name if they have never joined it.
    """

    def __init__(self) -> None:
        super().__init__(DECIDER, ContainerState)
        self._ids: dict[str, str] = {}
        self._linking: dict[str, dict[str, None]] = {}
        """Linked container -> the containers that link to it."""
        self._scopes: dict[str, dict[str, None]] = {}
        self._by_image: dict[str, dict[str, None]] = {}
        """Image -> the containers that were made from it or mount it."""
        self.layers: Uses[ChainID] = Uses()
        self.networks: Uses[str] = Uses()

    @override
    def reset(self) -> None:
        super().reset()
        self._ids.clear()
        self._linking.clear()
        self._scopes.clear()
        self._by_image.clear()
        self.layers.clear()
        self.networks.clear()

    @override
    def changed(self, key: str, before: ContainerState | None, after: ContainerState | None) -> None:
        self._index_name(key, before, after)
        if before is None or after is None or _content_of(before) != _content_of(after):
            self._index_content(key, before, after)
        if (
            before is None
            or after is None
            or (before.networks, before.connecting) != (after.networks, after.connecting)
        ):
            self.networks.move(networks_of(before), networks_of(after))
        self._index_links(key, before, after)

    def _index_name(self, key: str, before: ContainerState | None, after: ContainerState | None) -> None:
        old_name = before.name if before is not None else ""
        new_name = after.name if after is not None else ""
        if old_name != new_name:
            if old_name and self._ids.get(old_name) == key:
                del self._ids[old_name]
            if new_name:
                self._ids[new_name] = key
            if before is not None and old_name:
                del self._scopes[before.scope][key]
                if not self._scopes[before.scope]:
                    del self._scopes[before.scope]
            if after is not None and new_name:
                self._scopes.setdefault(after.scope, {})[key] = None

    def _index_links(self, key: str, before: ContainerState | None, after: ContainerState | None) -> None:
        old_links, new_links = (state.links if state is not None else () for state in (before, after))
        if old_links != new_links:
            for link in old_links:
                self._linking.get(link.container_id, {}).pop(key, None)
            for link in new_links:
                self._linking.setdefault(link.container_id, {})[key] = None
            for link in old_links:
                if not self._linking.get(link.container_id, True):
                    del self._linking[link.container_id]

    def _index_content(self, key: str, before: ContainerState | None, after: ContainerState | None) -> None:
        self.layers.move(_layers_of(before), _layers_of(after))
        old_images = images_of(before)
        new_images = images_of(after)
        for image_id in old_images - new_images:
            del self._by_image[image_id][key]
            if not self._by_image[image_id]:
                del self._by_image[image_id]
        for image_id in new_images - old_images:
            self._by_image.setdefault(image_id, {})[key] = None

    def of_scope(self, scope: str) -> list[ContainerState]:
        """Return the containers of `project/NAME`, or the one of `container/NAME`."""
        return [self._states[key] for key in self._scopes.get(scope, ())]

    def linking_to(self, container_id: str) -> list[tuple[ContainerState, Link]]:
        """Return the links to a container, each with the container that owns it."""
        owners = (self._states[owner] for owner in self._linking.get(container_id, ()))
        return [(owner, link) for owner in owners for link in owner.links if link.container_id == container_id]

    def link_names(self, container_id: str) -> tuple[str, ...]:
        """Return the names that links give to a container, such as `web/db`."""
        if container_id not in self._linking:
            return ()
        return tuple(sorted(f"{owner.name}/{link.alias}" for owner, link in self.linking_to(container_id)))

    def network_owner(self, state: ContainerState) -> ContainerID:
        """Return the container that owns this one's network namespace, /etc/hosts, hostname and resolv.conf.

        That is the container itself, or the end of a chain of `--network container:`, which may have been removed.
        """
        while (owner_id := namespace_owners(state.host).get(Kind.NETWORK)) and (owner := self.get(owner_id)):
            state = owner
        return ContainerID(owner_id or state.container_id)

    def shared_network(self, state: ContainerState) -> SharedNetwork | None:
        """Return the namespace that a start of this container joins now; None for a new one, and for the host's."""
        owner = self.get(namespace_owners(state.host).get(Kind.NETWORK, ""))
        if owner is None or owner.host.network_mode == "host":
            return None
        if Kind.NETWORK in namespace_owners(owner.host):
            return owner.shared_network
        return SharedNetwork(owner_id=owner.container_id, owner_name=owner.name, run=owner.run)

    def find(self, reference: str) -> ContainerState:
        """Find by id, name or unique prefix. Raises Rejected: NOT_FOUND, or INVALID for an ambiguous prefix."""
        state = self.get(reference)
        if state is None:
            key = self._id_by_name(reference.removeprefix("/"))
            state = self.get(key) if key is not None else self.by_prefix(reference)
        if state is None:
            raise Rejected(Reason.NOT_FOUND, f"No such container: {reference}")
        return state

    def named(self, name: str) -> ContainerState | None:
        """Return the container with exactly this name."""
        return self.get(self._ids.get(name.removeprefix("/"), ""))

    def _id_by_name(self, name: str) -> str | None:
        """Return the id for a container's own name, or for a name that a link gives it."""
        owner_name, slash, alias = name.partition("/")
        owner = self.get(self._ids.get(owner_name, "")) if slash else None
        if owner is not None:
            return next((link.container_id for link in owner.links if link.alias == alias), None)
        return self._ids.get(name)

    def newest_first(self) -> Sequence[ContainerState]:
        return sorted(self, key=lambda state: state.created_at, reverse=True)

    def using_image(self, image_id: str) -> list[ContainerState]:
        """Return the containers that were made from this image."""
        return [state for state in self._users_of(image_id) if state.image_id == image_id]

    def mounting_image(self, image_id: str) -> list[ContainerState]:
        """Return containers that mount this image but were made from another."""
        return [state for state in self._users_of(image_id) if state.image_id != image_id]

    def _users_of(self, image_id: str) -> list[ContainerState]:
        return [self._states[key] for key in self._by_image.get(image_id, ())]


def _content_of(state: ContainerState) -> tuple[object, ...]:
    return state.image_id, state.layers, state.mounts


def images_of(state: ContainerState | None) -> set[str]:
    """Return the ids of the images that a container was made from or mounts."""
    return {state.image_id, *(point.image_id for point in state.mounts if point.image_id)} if state else set()


def _layers_of(state: ContainerState | None) -> set[ChainID]:
    return set(state.layers).union(*(point.layers for point in state.mounts)) if state else set()


def networks_of(state: ContainerState | None) -> list[str]:
    """Return the networks that a container names: by id, or by name if it has never joined one."""
    return (
        [attachment.network_id or attachment.name for attachment in (*state.networks, *state.connecting)]
        if state
        else []
    )
