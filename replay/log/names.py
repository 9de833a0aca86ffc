"""Looks up the name of one object, or the owner of one name, without reading the whole log."""

from engine.aggregates.container.events import ContainerCreated, ContainerRenamed
from engine.aggregates.image.name import ImageNameSet
from engine.aggregates.network.network import NetworkCreateRequested
from engine.aggregates.system.names import NameKind, NameReserved, name_key
from engine.aggregates.values.ids import short
from replay.log.reader import Log


def container_name(log: Log, container_id: str, position: int) -> str:
    """Return the container's name at a position."""
    name = short(container_id)
    for recorded in log.history(f"container:{container_id}", upto=position):
        if isinstance(recorded.event, ContainerCreated | ContainerRenamed):
            name = recorded.event.name
    return name


def network_name(log: Log, network_id: str) -> str:
    """Return the name that a network was created with."""
    created = next(log.history(f"network:{network_id}"), None)
    if created is not None and isinstance(created.event, NetworkCreateRequested):
        return created.event.settings.name
    return short(network_id)


def owner_of(log: Log, kind: NameKind, name: str) -> str:
    """Return the id of the object that has a name now, or that had it last; "" if none ever had it."""
    owner = ""
    for recorded in log.history(f"name:{name_key(kind, name)}"):
        if isinstance(recorded.event, NameReserved):
            owner = recorded.event.owner
    return owner


def image_of(log: Log, name: str) -> str:
    """Return the id of the image that a full name, such as `docker.io/library/busybox:latest`, last referred to.

    The result is "" if no image ever had the name.
    """
    events = (recorded.event for recorded in log.history(f"image_name:{name}"))
    image_ids = [event.target.image_id for event in events if isinstance(event, ImageNameSet)]
    return image_ids[-1] if image_ids else owner_of(log, NameKind.IMAGE, name)
