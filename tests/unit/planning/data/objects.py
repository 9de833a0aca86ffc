"""Builds the states for the tables. An object's id is its name with the prefix `id-`."""

from collections.abc import Callable, Mapping
from typing import Any

import pytest
from msgspec.structs import replace

from engine.aggregates.container.lifecycle import Status
from engine.aggregates.container.state import ContainerState
from engine.aggregates.decider import Cause
from engine.aggregates.image.image import ImageLayer, ImageState, ImageStatus
from engine.aggregates.image.name import SetImageName
from engine.aggregates.kept import KeptState, KeptStatus
from engine.aggregates.network.network import NetworkSettings, NetworkState, NetworkStatus
from engine.aggregates.snapshot import SnapshotState
from engine.aggregates.upgrade import Upgrade, UpgradeState, UpgradeStatus
from engine.aggregates.values.container.compose import COMPOSE
from engine.aggregates.values.container.config import ContainerConfig
from engine.aggregates.values.container.mounts import MountPoint
from engine.aggregates.values.image.descriptor import Descriptor
from engine.aggregates.values.image.platform import Platform
from engine.aggregates.values.image.target import NO_DOCUMENTS, Documents, Entry, StoredIndex, StoredManifest, Target
from engine.aggregates.values.network.endpoints import NetworkAttachment
from engine.aggregates.values.network.subnet import Pool
from engine.aggregates.values.upgrade import Member
from engine.aggregates.volume import VolumeState, VolumeStatus
from engine.lib.errors import Reason, Rejected
from engine.planning.image.names import record_documents
from engine.planning.image.removal import Removal
from engine.planning.undo import keeping
from engine.projections.events.feed import EventsFeed
from engine.projections.images import Images
from engine.projections.views import Views

CLI = "uid=0 gid=0 pid=7 user=root exe=/usr/bin/docker"
TERMS = keeping.Terms(kept_id="kept", by=Cause(actor=CLI, correlation="trace"), at=100, until=200)
EXITED = {"status": Status.EXITED, "exits": 1}
STOPPED = {**EXITED, "exit_code": 143, "was_interrupted": True}
NEW = {"status": Status.CREATED, "run": 0, "started_at": 0}
BIND_OPTIONS = {"o": "bind", "device": "/srv/bound/"}


def container(name: str = "app", labels: dict[str, str] | None = None, **fields: Any) -> ContainerState:
    config = ContainerConfig(image="shop", labels=labels)
    state = ContainerState(container_id=f"id-{name}", name=name, image_id="id-shop", config=config)
    return replace(state, **{"status": Status.RUNNING, "run": 1, "started_at": 1, **fields})


def service(name: str, **more: str) -> dict[str, str]:
    """Return the labels of a service of the project `shop`."""
    labels = {"project": "shop", "service": name, "container-number": "1", "config-hash": "1", **more}
    return {COMPOSE + key: value for key, value in labels.items()}


def volume(name: str = "data", **fields: Any) -> VolumeState:
    return replace(VolumeState(name=name, status=VolumeStatus.READY, driver="local", created_at=5), **fields)


def network(name: str = "net", subnet: str = "", **fields: Any) -> NetworkState:
    pools = (Pool(subnet=subnet),) if subnet else ()
    settings = replace(NetworkSettings(name=name, driver="bridge", pools=pools), **fields)
    return NetworkState(network_id=f"id-{name}", status=NetworkStatus.READY, created_at=5, settings=settings)


def blob(name: str) -> Descriptor:
    return Descriptor(media_type="", digest=f"sha256:{name}", size=10)


def tag(name: str) -> str:
    return f"docker.io/library/{name}:latest"


class NamedImage(ImageState, frozen=True, kw_only=True):
    """An image with the names and documents that lead to it.

    Attributes:
        names: The digest of each name's target; "" for the image alone.
    """

    names: Mapping[str, str] = {}
    documents: Documents = NO_DOCUMENTS


def image(name: str = "shop", **fields: Any) -> NamedImage:
    """Return a tagged image with one layer of 110 bytes."""
    image_id = fields.get("image_id", f"id-{name}")
    state = NamedImage(
        image_id=image_id,
        status=ImageStatus.READY,
        platform=Platform(os="linux", architecture="amd64"),
        config=blob("config"),
        layers=(ImageLayer(diff_id=name, chain_id=name, blob=blob(name), size=100),),
        names={tag(name): ""},
    )
    return replace(state, **fields)


def index_of(image_id: str, name: str = "shop") -> Documents:
    """Return the index `sha256:index`, which lists only an image from `image`."""
    config = replace(blob("config"), digest=image_id)
    manifest = StoredManifest(descriptor=blob("manifest"), config=config, layers=(blob(name),))
    index = StoredIndex(descriptor=blob("index"), entries=(Entry(digest=manifest.descriptor.digest),))
    return Documents(indexes=(index,), manifests=(manifest,))


def put_image(images: Images, state: NamedImage) -> Images:
    images.settle(f"image:{state.image_id}", state)
    targets = {
        name: Target(digest=digest or state.image_id, image_id=state.image_id) for name, digest in state.names.items()
    }
    images.rehearse((*record_documents(state.documents), *(SetImageName(name=n, target=t) for n, t in targets.items())))
    return images


def mount(source: str, destination: str = "/data", **fields: Any) -> MountPoint:
    """Return a bind for a path, and otherwise the mount of a volume."""
    if source.startswith("/"):
        return MountPoint(type="bind", source=source, destination=destination, **fields)
    return MountPoint(type="volume", name=source, destination=destination, **fields)


def attached(*names: str) -> tuple[NetworkAttachment, ...]:
    return tuple(NetworkAttachment(name=name, network_id=f"id-{name}") for name in names)


def kept(state: Any, kept_id: str = "", *, deleted: bool = True, **fields: Any) -> KeptState:
    """Return the record of a removed object. Its id is by default the object's name."""
    match state:
        case ContainerState():
            (command,) = keeping.container(TERMS, state, Views.empty(EventsFeed()))
        case VolumeState():
            (command,) = keeping.volume(TERMS, state)
        case NetworkState():
            (command,) = keeping.network(TERMS, state)
        case _:
            removal = Removal(image=state, names=tuple(state.names), delete=deleted)
            (command,) = keeping.image(TERMS, put_image(Images(), state), removal)
    kept_id = kept_id or command.removed.name.removesuffix(":latest")
    record = KeptState(kept_id=kept_id, status=KeptStatus.KEPT, removed=command.removed, by=TERMS.by, at=100, until=200)
    return replace(record, **fields)


def member(name: str = "app", **fields: Any) -> Member:
    return replace(Member(container_id=f"id-{name}", name=name, role=name), **fields)


def upgrade(number: int, *names: str, **fields: Any) -> Upgrade:
    """Return an upgrade from before which these containers are."""
    return Upgrade(number=number, began_at=number, by=TERMS.by, members=tuple(map(member, names)), **fields)


def history(*upgrades: Upgrade, **fields: Any) -> UpgradeState:
    """Return the state of the project `shop`, which has kept these upgrades."""
    return replace(UpgradeState(project="shop", status=UpgradeStatus.IDLE, kept=upgrades), **fields)


def put(views: Views, *states: Any) -> Views:
    for state in states:
        if isinstance(state, NamedImage):
            put_image(views.images, state)
            continue
        view, key = {
            ContainerState: (views.containers, "container_id"),
            VolumeState: (views.volumes, "name"),
            NetworkState: (views.networks, "network_id"),
            KeptState: (views.kept, "kept_id"),
            UpgradeState: (views.upgrades, "project"),
            SnapshotState: (views.snapshots, "reference"),
        }[type(state)]
        view.settle(f"stream:{getattr(state, key)}", state)
    return views


def ids(records: Any) -> list[str]:
    return [record.kept_id for record in records]


def check(call: Callable[[], Any], expected: Any) -> None:
    """Compare the result of a call. A pair of a `Reason` and a regular expression expects that refusal."""
    if isinstance(expected, tuple) and expected and isinstance(expected[0], Reason):
        with pytest.raises(Rejected, match=expected[1]) as raised:
            call()
        assert raised.value.reason is expected[0]
    else:
        assert call() == expected


def check_sentences(sentences: Any, parts: list[str]) -> None:
    """Assert that there is one sentence for each part, which contains it."""
    sentences = list(sentences)
    assert len(sentences) == len(parts), sentences
    assert all(part in sentence for part, sentence in zip(parts, sentences, strict=True)), sentences
