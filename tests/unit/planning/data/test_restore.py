"""What an undo restores, what it replaces, and which subnets it uses."""

from typing import Any
from unittest.mock import Mock

import pytest
from msgspec.structs import asdict, replace

from engine.aggregates.catalog import CONTAINER, IMAGE, KEPT, NETWORK, VOLUME
from engine.aggregates.container.lifecycle import Status
from engine.aggregates.image.image import ReportImageRemoved
from engine.aggregates.image.name import SetImageName
from engine.aggregates.kept import (
    KeptState,
    RestoreKept,
)
from engine.aggregates.values.container.config import EndpointConfig, EndpointIPAMConfig, HostConfig
from engine.aggregates.values.container.mounts import MountPoint
from engine.aggregates.values.image.platform import Platform
from engine.aggregates.values.image.signature import Signature
from engine.aggregates.values.image.target import Documents, Entry, StoredIndex, Target
from engine.aggregates.values.network.endpoints import NetworkAttachment
from engine.aggregates.values.network.subnet import Pool
from engine.config.daemon import AddressPool
from engine.lib.errors import Reason
from engine.planning.claims import Claims
from engine.planning.image.removal import RemovalPlans
from engine.planning.network.host_ranges import HostRanges
from engine.planning.network.ipam import AddressSpace
from engine.planning.transactions import EphemeralRange
from engine.planning.undo import keeping, restore, subnets, successors
from engine.projections.views import Views
from tests.unit.planning.data.objects import (
    EXITED,
    TERMS,
    attached,
    blob,
    check,
    check_sentences,
    container,
    ids,
    image,
    index_of,
    kept,
    mount,
    network,
    put,
    service,
    tag,
    volume,
)

APP = kept(container(mounts=(mount("data"),), networks=attached("net")))
DATA, NET, SHOP = kept(volume()), kept(network()), kept(image())
SIDECAR = kept(container("sidecar", host=HostConfig(network_mode="container:id-db")))
DECIDERS = {
    CONTAINER.name: "containers",
    NETWORK.name: "networks",
    VOLUME.name: "volumes",
    IMAGE.name: "images",
    KEPT.name: "kept",
}
DIGEST = "docker.io/library/shop@sha256:" + "1" * 64


def rehearsal_of(views: Views) -> restore.Rehearsal:
    def newest(decider: Any, key: str) -> Any:
        state = getattr(views, DECIDERS[decider.name]).get(key) if decider.name in DECIDERS else None
        return state or decider.initial(key)

    return restore.Rehearsal(newest)


def restored(views: Views, *records: KeptState) -> restore.Rehearsal:
    rehearsal = rehearsal_of(put(views, *records))
    rehearsal.execute(restore.commands_for(records, views, TERMS.by, 300))
    return rehearsal


@pytest.mark.parametrize(
    ("chosen", "others", "expected", "notes"),
    [
        ([APP], [DATA, NET, SHOP], ["app", "data", "net", "shop"], []),
        ([APP], [DATA, NET, SHOP, volume(), network(), image()], ["app"], []),
        ([APP, DATA], [], ["data", "app"], []),
        ([APP], [kept(volume(), "before", at=99), DATA, kept(volume(), "after")], ["app", "data"], []),
        (
            [APP],
            [DATA, kept(image(), "tag", deleted=False), SHOP, replace(NET, lost="full")],
            ["app", "data", "shop"],
            [],
        ),
        ([kept(container(networks=(NetworkAttachment(name="net"),)))], [NET], ["app", "net"], []),
        (
            [kept(container(mounts=(MountPoint(type="image", destination="/a", image_id="id-a"),)))],
            [kept(image("a"))],
            ["app", "a"],
            [],
        ),
        ([APP], [volume(created_at=100)], ["app"], []),
        ([APP], [volume(created_at=101)], ["app"], ["container app gets a volume data that was created after"]),
        ([APP], [kept(volume(created_at=101))], ["app", "data"], ["gets a volume data"]),
        ([APP], [], (Reason.CONFLICT, "needs volume data.*no longer kept"), []),
        ([APP], [replace(DATA, lost="full")], (Reason.CONFLICT, "needs volume data.*full"), []),
        ([kept(volume(), "older"), DATA], [], ["data"], ["an earlier volume data stays removed"]),
        ([kept(image(), "older"), SHOP], [], ["shop", "older"], []),
        ([replace(DATA, lost="full"), NET], [], ["net"], ["volume data cannot be restored: full"]),
        ([replace(SHOP, lost="full")], [], (Reason.CONFLICT, "cannot be restored: full; `docker undo --list`"), []),
        ([replace(SHOP, lost="full")], [image()], ["shop"], []),
        ([SIDECAR], [container("db")], ["sidecar"], []),
        ([SIDECAR, kept(container("db"))], [], ["db", "sidecar"], []),
        ([SIDECAR], [container("db", **EXITED)], ["sidecar"], ["namespace of db, which is not running"]),
        ([SIDECAR], [], ["sidecar"], ["namespace of id-db,"]),
    ],
)
def test_a_selection_has_what_its_containers_need(
    views: Views, chosen: list[KeptState], others: list[Any], expected: Any, notes: list[str]
) -> None:
    def selected() -> list[str]:
        selection = restore.selection_of(chosen, put(views, *chosen, *others))
        check_sentences(selection.notes, notes)
        assert list(selection.lost) == [record for record in chosen if record not in selection.records and record.lost]
        return ids(selection.records)

    check(selected, expected)


@pytest.mark.parametrize(
    ("chosen", "name", "expected"),
    [
        ([kept(container())], "/new", kept(replace(container(), name="new")).removed),
        ([DATA], "new", kept(volume("new")).removed),
        ([NET], "new", replace(kept(network("new")).removed, key="id-net")),
        ([DATA], "a/b", (Reason.INVALID, "a/b")),
        ([NET], " ", (Reason.INVALID, "invalid network name")),
        ([NET], "host", (Reason.INVALID, "invalid network name")),
        ([NET, DATA], "new", (Reason.INVALID, "only one object")),
    ],
)
def test_one_object_can_be_renamed(views: Views, chosen: list[KeptState], name: str, expected: Any) -> None:
    check(lambda: restore.selection_of(chosen, views, name).records[0].removed, expected)


@pytest.mark.parametrize("digest", ["id-shop", "sha256:index"])
def test_a_renamed_image_has_only_the_new_tag(views: Views, digest: str) -> None:
    record = kept(image(names={tag("shop"): digest, DIGEST: digest}, documents=index_of("id-shop")))
    removed = restore.selection_of([record], views, "new").records[0].removed
    target = Target(digest=digest, image_id="id-shop")
    assert (removed.name, removed.image.tags, removed.image.digests) == ("new", {tag("new"): target}, {})


def test_the_transaction_brings_all_objects_back(views: Views) -> None:
    shop = image(
        names={tag("shop"): "sha256:index", DIGEST: ""},
        documents=index_of("id-shop"),
        compressed={"sha256:shop": blob("small")},
        signatures=(Mock(Signature),),
    )
    app = container(mounts=(mount("data"),), networks=attached("net", "gone"), **EXITED)
    records = (kept(app), DATA, NET, kept(shop))
    assert restore.commands_for(records, views, TERMS.by, 300)[:4] == [
        RestoreKept(kept_id=name, by=TERMS.by, needs_files=name != "shop", stays_stopped=True) for name in ids(records)
    ]
    rehearsal = restored(views, *records)
    after = rehearsal.views(views)
    assert after.containers.named("app").networks == (*attached("net"), NetworkAttachment(name="gone"))
    assert (after.volumes.get("data").references, after.volumes.get("data").kept_id) == ({"id-app"}, "data")
    assert (after.networks.get("id-net").settings, after.networks.get("id-net").created_at) == (network().settings, 5)
    assert after.images.names_of("id-shop").all == (tag("shop"), DIGEST)
    assert after.images.resolve("shop").index == shop.documents.indexes[0]
    for field in ("compressed", "layers", "signatures"):
        assert getattr(after.images.get("id-shop"), field) == getattr(shop, field)
    assert after.images.get("id-shop").tagged_at == 300
    assert (len(after.kept.keys()), after.kept.listed(), len(views.kept.listed())) == (4, [], 4)


@pytest.mark.parametrize(
    ("records", "others", "message"),
    [
        ([DATA], [volume()], "the name of volume data is in use; --replace.*docker undo data --as"),
        ([NET], [network()], "the name of network net is in use; --replace"),
        ([APP], [container(container_id="new")], "the name of container app is in use; --replace"),
        ([SHOP], [image(image_id="new")], "the name shop:latest belongs to another image now; .*undo shop:latest --as"),
        ([kept(network("a", "10.0.0.0/24"))], [network("b", "10.0.0.0/16")], "of network a is in use by network b$"),
    ],
)
def test_a_name_or_subnet_in_use_is_refused(
    views: Views, records: list[KeptState], others: list[Any], message: str
) -> None:
    check(lambda: restore.commands_for(records, put(views, *others), TERMS.by, 300), (Reason.CONFLICT, message))


def test_a_network_is_not_restored_on_a_parent_interface_that_another_one_uses(views: Views) -> None:
    removed, other = (network(name, driver="ipvlan", options={"parent": "eth0"}) for name in "ab")
    expected = Reason.SYSTEM, "is already using parent interface eth0"
    check(lambda: restore.commands_for([kept(removed)], put(views, other), TERMS.by, 300), expected)


def test_an_existing_image_gets_its_tag_back_without_an_index_that_it_lacks(views: Views) -> None:
    put(views, image(names={}), image("other", names={DIGEST: ""}))
    record = kept(image(names={tag("shop"): "sha256:index", DIGEST: ""}, documents=index_of("id-shop")), deleted=False)
    images = restored(views, record, kept(image(image_id="second"), "second")).views(views).images
    assert images.names_of("id-shop").all == (tag("shop"),)
    assert images.resolve("shop").index is None


def test_a_tag_whose_index_is_gone_gets_the_manifest_that_it_had_there(views: Views) -> None:
    documents = index_of("id-shop")
    record = kept(image(names={tag("shop"): "sha256:index"}, documents=documents), deleted=False)
    put(views, image(names={}, documents=replace(documents, indexes=())))
    views.images.rehearse(restore.commands_for([record], views, TERMS.by, 300))
    resolved = views.images.resolve("shop")
    assert (resolved.index, resolved.manifest) == (None, documents.manifests[0])


def test_a_tag_whose_manifest_is_gone_gets_the_only_one_that_its_image_has(views: Views) -> None:
    documents = replace(index_of("id-shop"), indexes=())
    record = kept(image(names={tag("shop"): "sha256:manifest"}, documents=documents), deleted=False)
    other = replace(documents.manifests[0], descriptor=blob("other"))
    put(views, image(names={}, documents=Documents(manifests=(other,))))
    views.images.rehearse(restore.commands_for([record], views, TERMS.by, 300))
    assert views.images.resolve("shop").manifest == other


@pytest.mark.parametrize("other_image", ["exists", "is restored", "is gone"])
def test_the_digest_of_another_platform_is_restored_only_for_its_own_image(views: Views, other_image: str) -> None:
    """`docker push --platform` gives that digest, and `docker rmi` removes it with the last tag of its repository."""
    manifest = replace(index_of("id-other", "other").manifests[0], descriptor=blob("other-manifest"))
    other = image("other", names={}, documents=Documents(manifests=(manifest,)))
    shop = kept(image(documents=index_of("id-shop")))
    digests = {DIGEST: Target(digest=manifest.descriptor.digest, image_id="id-other")}
    records = [replace(shop, removed=replace(shop.removed, image=replace(shop.removed.image, digests=digests)))]
    if other_image == "exists":
        put(views, other)
    elif other_image == "is restored":
        records.append(kept(other))
    views.images.rehearse(restore.commands_for(records, views, TERMS.by, 300))
    assert views.images.names_of("id-shop").all == (tag("shop"),)
    assert views.images.names_of("id-other").all == (() if other_image == "is gone" else (DIGEST,))


def test_a_name_means_a_removed_platform_again_that_fits_no_better_than_another(views: Views) -> None:
    platform = Platform(os="linux", architecture="s390x")
    other, shop = index_of("id-other", "other").manifests[0], index_of("id-shop").manifests[0]
    manifests = (replace(other, descriptor=blob("other-manifest")), shop)
    index = StoredIndex(descriptor=blob("index"), entries=tuple(Entry(digest=m.descriptor.digest) for m in manifests))
    documents = Documents(indexes=(index,), manifests=manifests)
    put(views, image("other", names={}, platform=replace(platform, architecture="riscv64")))
    put(views, image(names={tag("shop"): "sha256:index"}, platform=platform, documents=documents))
    removal = RemovalPlans(Claims(views, Mock(pending=lambda _: ()))).of_platform("shop", platform)
    (keep,) = keeping.image(TERMS, views.images, removal)
    views.images.rehearse((*removal.commands(views.images, 200), ReportImageRemoved(image_id="id-shop", layers=())))
    assert views.images.find("shop").image_id == "id-other"
    views.images.rehearse(restore.commands_for([replace(SHOP, removed=keep.removed)], views, TERMS.by, 300))
    assert views.images.find("shop").image_id == "id-shop"


@pytest.mark.parametrize(
    ("was_pinned", "now", "is_successor"),
    [
        (False, {}, False),
        (True, {}, True),
        (False, {"is_pinned": True}, True),
        (True, {"without": ("id-shop",)}, False),
    ],
)
def test_another_platform_of_the_same_index_has_taken_a_tag_only_if_that_is_or_was_pinned(
    views: Views, was_pinned: bool, now: dict[str, Any], is_successor: bool
) -> None:
    put(views, image("other", names={}, documents=index_of("id-other", "other")))
    target = Target(digest="sha256:index", image_id="id-other", **now)
    views.images.rehearse([SetImageName(name=tag("shop"), target=target)])
    removed = Target(digest="sha256:index", image_id="id-shop", is_pinned=was_pinned)
    assert (successors.successor_of_tag(tag("shop"), removed, views) is not None) == is_successor


@pytest.mark.parametrize(
    ("fields", "records", "others", "expected"),
    [
        ({}, [kept(network("net", "10.0.0.0/24"))], [], Status.STARTING_AGAIN),
        ({}, [], [network("net", "10.0.0.0/24")], Status.STARTING_AGAIN),
        ({}, [], [], (Reason.CONFLICT, "container app could not run: .*net")),
        (EXITED, [], [], Status.EXITED),
    ],
)
def test_a_container_that_ran_needs_its_network(
    views: Views, fields: dict[str, Any], records: list[KeptState], others: list[Any], expected: Any
) -> None:
    records = [kept(container(networks=attached("net"), host=HostConfig(network_mode="net"), **fields)), *records]
    rehearsal = restored(put(views, *others), *records)

    def status() -> Status:
        restore.rehearse_starts(rehearsal, records, views, EphemeralRange(first=40000, last=50000))
        return rehearsal.state(CONTAINER, "id-app").status

    check(status, expected)


def on_network(name: str, **addresses: str) -> KeptState:
    config = EndpointConfig(ipam_config=EndpointIPAMConfig(**addresses) if addresses else None)
    return kept(container(networks=(NetworkAttachment(name=name, config=config),)))


def automatic_network(name: str, third: int, gateway: str = "") -> KeptState:
    return kept(network(name, pools=(Pool(subnet=f"10.0.{third}.0/24", gateway=gateway),), has_automatic_subnets=True))


@pytest.mark.parametrize(
    ("records", "pools", "moved"),
    [
        ([automatic_network("a", 1)], ["10.0.1.0/24 "], 0),
        ([automatic_network("a", 0), on_network("a")], ["10.0.1.0/24 "], 1),
        ([automatic_network("a", 0, "10.0.0.1")], ["10.0.1.0/24 10.0.1.1"], 1),
        (
            [automatic_network("a", 0), automatic_network("b", 1), automatic_network("c", 0)],
            ["10.0.2.0/24 ", "10.0.1.0/24 ", "10.0.3.0/24 "],
            2,
        ),
        ([automatic_network("a", 1), automatic_network("b", 1)], ["10.0.1.0/24 ", "10.0.2.0/24 "], 1),
        ([kept(network("a", "10.0.0.0/24"))], ["10.0.0.0/24 "], 0),
        ([automatic_network("a", 0), on_network("a", ipv4_address="10.0.0.9")], ["10.0.0.0/24 "], 0),
        ([automatic_network("a", 0), on_network("a", ipv6_address="fd00::9")], ["10.0.0.0/24 "], 0),
        ([automatic_network("a", 0), on_network("b", ipv4_address="10.9.0.9")], ["10.0.1.0/24 "], 1),
    ],
)
def test_only_an_automatic_subnet_that_is_taken_is_moved(
    records: list[KeptState], pools: list[str], moved: int
) -> None:
    space = AddressSpace(
        networks=("10.0.0.0/24",), host=HostRanges(), pools=(AddressPool(base="10.0.0.0/16", size=24),), host_id="1"
    )
    selection = subnets.with_free_subnets(restore.Selection(records=tuple(records), notes=("earlier",)), space)
    networks = filter(None, (record.removed.network for record in selection.records))
    assert [f"{pool.subnet} {pool.gateway}" for network in networks for pool in network.settings.pools] == pools
    check_sentences(selection.notes, ["earlier", *[".0/24, because 10.0."] * moved])


@pytest.mark.parametrize(
    ("records", "expected"),
    [
        ([kept(container("missing")), kept(volume("app")), kept(image(image_id="new"))], {}),
        ([APP], {"containers": ["app"]}),
        ([DATA], {"users": ["app"], "volumes": ["data"]}),
        ([APP, DATA], {"containers": ["app"], "volumes": ["data"]}),
        ([NET], {"users": ["by-id", "by-name"], "networks": ["net"]}),
        ([SHOP], {"tags": [tag("shop")]}),
    ],
)
def test_successors_are_the_objects_with_the_same_names_and_their_users(
    views: Views, records: list[KeptState], expected: dict[str, list[str]]
) -> None:
    put(
        views,
        container(mounts=(mount("data"),)),
        volume(references=frozenset({"id-app"})),
        network(),
        image(image_id="new"),
    )
    put(
        views,
        container("by-id", networks=(NetworkAttachment(name="", network_id="id-net"),)),
        container("by-name", networks=(NetworkAttachment(name="net"),)),
    )
    found = successors.successors_of(records, views)
    names = {
        field: [item if field == "tags" else getattr(item, "settings", item).name for item in value]
        for field, value in asdict(found).items()
        if value
    }
    assert names == expected


def test_the_removal_of_successors_keeps_all_of_them(views: Views) -> None:
    put(views, container(mounts=(mount("data"),), **EXITED), container("user", networks=attached("net")))
    put(views, volume(references=frozenset({"id-app"})), network(), image(image_id="new"))
    terms = (replace(TERMS, kept_id=str(number)) for number in range(9))
    commands = list(
        successors.removal_of(successors.successors_of([APP, DATA, NET, SHOP], views), views, terms.__next__)
    )
    successors.check_kept(commands)
    rehearsal = rehearsal_of(views)
    rehearsal.execute(commands)
    after = rehearsal.views(views)
    assert [(str(record.removed), record.removed.was_running) for record in after.kept.listed()] == [
        ("container app", False),
        ("container user", True),
        ("network net", False),
        ("volume data", False),
        ("image shop:latest", False),
    ]
    assert (list(after.containers), list(after.networks), list(after.volumes), after.images.named(tag("shop"))) == (
        [],
        [],
        [],
        None,
    )
    assert after.kept.listed()[-1].removed.image.deleted is False
    assert {command.at for command in commands if hasattr(command, "at")} == {100}
    lost = keeping.volume(replace(TERMS, no_room="full"), volume())
    check(lambda: successors.check_kept(lost), (Reason.CONFLICT, "cannot replace volume data.*: full"))


@pytest.mark.parametrize(
    ("states", "expected"),
    [
        ([APP, kept(container("db")), kept(volume("app"), "volume")], set()),
        ([APP, container(container_id="new")], {"id-app"}),
        ([APP, kept(container("db")), kept(container(container_id="new"), "new")], {"id-app"}),
        ([kept(container("old", service("web"))), container("new", service("web"))], {"id-old"}),
    ],
)
def test_a_removed_container_is_superseded_by_one_in_its_role(
    views: Views, states: list[Any], expected: set[str]
) -> None:
    assert successors.superseded(put(views, *states)) == expected
