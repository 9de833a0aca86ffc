"""What a removal keeps, who has made it, and which volumes it would lose."""

from typing import Any

import pytest
from msgspec.structs import replace

from engine.aggregates.container.events import ContainerCreated, EarlierRuns
from engine.aggregates.container.lifecycle import Status
from engine.aggregates.container.state import ContainerState
from engine.aggregates.decider import Cause
from engine.aggregates.image.image import ImageAdded
from engine.aggregates.kept import (
    KeepObject,
    ObjectKind,
    RemovedImage,
    RemovedObject,
)
from engine.aggregates.network.network import NetworkCreateRequested
from engine.aggregates.values.container.config import ContainerConfig, HostConfig
from engine.aggregates.values.container.track_record import Requester, TrackRecord
from engine.aggregates.values.image.target import Target, image_alone
from engine.aggregates.values.network.endpoints import NetworkAttachment
from engine.aggregates.values.protection import KEEP_LABEL, ORCHESTRATOR_LABELS
from engine.aggregates.values.swarm.cluster import TASK_LABEL
from engine.aggregates.volume import VolumeCreated
from engine.drivers.interfaces.storage import DiskSpace
from engine.planning import actors
from engine.planning.image.removal import Removal
from engine.planning.undo import forecast, keeping
from engine.projections.images import Images
from engine.projections.views import Views
from tests.unit.planning.data.objects import (
    BIND_OPTIONS,
    CLI,
    EXITED,
    TERMS,
    attached,
    blob,
    check_sentences,
    container,
    image,
    index_of,
    mount,
    network,
    put,
    put_image,
    service,
    tag,
    volume,
)

FULL = replace(TERMS, no_room="full")
KUBELET = replace(TERMS, by=Cause(actor="uid=0 exe=/usr/bin/kubelet", correlation=""))
POD = {ORCHESTRATOR_LABELS[0]: "1"}
PULLED = {"sources": frozenset({"shop@1"})}


def distinct(*names: str) -> dict[str, Any]:
    """Return a different value for each field, to show that the field is copied to the right place."""
    return {name: f"the {name}" for name in names}


@pytest.mark.parametrize(
    ("actor", "user", "program"),
    [
        (CLI, "root", "docker"),
        ("uid=0 user=root login=carol", "carol", ""),
        ("uid=1000", "user 1000", ""),
        ("uid=0 container=portainer:abc user=root", "container portainer", ""),
        ("tls:carol", "carol (TLS)", ""),
        ("tcp:10.0.0.7:5001", "10.0.0.7", ""),
        ("reactor:restart", "reactor:restart", ""),
    ],
)
def test_an_actor_names_a_user_and_a_program(actor: str, user: str, program: str) -> None:
    assert (actors.user_of(actor), actors.program_of(actor)) == (user, program)


@pytest.mark.parametrize(
    ("terms", "state", "lost"),
    [
        (TERMS, container(networks=attached("net", "gone")), ""),
        (None, container(), None),
        (FULL, container(), "full"),
        (KUBELET, container(), ""),
        (KUBELET, container(labels=POD), None),
        (TERMS, container(labels=POD), "containers of Kubernetes and Nomad are not kept"),
        (TERMS, container(host=HostConfig(auto_remove=True)), "containers with --rm are not kept"),
        (TERMS, container(labels={TASK_LABEL: "1"}), "tasks and other containers on a swarm's networks are not kept"),
        *(
            (TERMS, container(networks=(attachment,)), "tasks and other containers on a swarm's networks are not kept")
            for attachment in (NetworkAttachment(name="overlay"), NetworkAttachment(name="", network_id="id-overlay"))
        ),
    ],
)
def test_a_container_is_kept_unless_something_else_manages_it(
    views: Views, terms: Any, state: ContainerState, lost: str | None
) -> None:
    put(views, network(), network("overlay", of_swarm=True))
    commands = keeping.container(terms, state, views)
    found = [
        (command.lost, command.removed.key, command.removed.name, command.removed.container is None)
        for command in commands
    ]
    assert found == ([] if lost is None else [(lost, "id-app", "app", bool(lost))])


@pytest.mark.parametrize(
    ("fields", "was_stopped", "was_running", "changed"),
    [
        (EXITED, False, False, {}),
        (EXITED, True, True, {}),
        (
            {**EXITED, "manually_stopped": True, "was_interrupted": True},
            False,
            False,
            {"manually_stopped": True, "was_interrupted": True},
        ),
        ({"status": Status.RESTARTING}, False, True, {"was_interrupted": True}),
        (
            {},
            False,
            True,
            {
                "exits": 2,
                "finished_at": 100,
                "exit_code": 137,
                "manually_stopped": True,
                "was_interrupted": True,
                "addresses": (),
            },
        ),
    ],
)
def test_a_kept_container_has_its_settings_and_runs(
    views: Views, fields: dict[str, Any], was_stopped: bool, was_running: bool, changed: dict[str, Any]
) -> None:
    settings = distinct(
        "image_id", "layers", "env", "log_secrets", "mount_secrets", "mounts", "platform", "runtime", "selinux", "links"
    )
    settings |= {"networks": attached("net"), "host": HostConfig(privileged=True), "config": ContainerConfig(image="a")}
    by = Requester(actor=TERMS.by.actor, correlation=TERMS.by.correlation) if was_stopped else None
    runs = distinct("started_at", "exit_code", "oom_killed", "error", "restart_count", "checkpoints") | {"run": 7}
    runs |= {"exits": 1, "finished_at": 50, "track_record": TrackRecord(first_started_at=2, stopped_by=by)}
    state = container(created_at=3, last_addresses="last", needs_copy_up=True, **settings | runs | fields)
    (command,) = keeping.container(TERMS, state, views, by)
    earlier = EarlierRuns(**runs | {"addresses": "last"} | changed)
    created = ContainerCreated(at=3, name="app", needs_copy_up=False, earlier=earlier, **settings)
    removed = RemovedObject(
        kind=ObjectKind.CONTAINER, key="id-app", name="app", was_running=was_running, container=created
    )
    assert command == KeepObject(kept_id="kept", removed=removed, by=TERMS.by, at=100, until=200)


@pytest.mark.parametrize(
    ("terms", "options", "lost"),
    [(TERMS, {"a": "b"}, ""), (FULL, {}, "full"), (TERMS, {"plugin": "x"}, "its plugin has deleted the data")],
)
def test_a_volume_is_kept_with_its_settings(terms: keeping.Terms, options: dict[str, str], lost: str) -> None:
    fields = distinct("driver", "options", "labels", "anonymous", "secrets") | {"mount_options": options}
    commands = keeping.volume(terms, volume(**fields))
    created = None if lost else VolumeCreated(at=5, **fields)
    assert [(command.removed, command.lost) for command in commands] == [
        (RemovedObject(kind=ObjectKind.VOLUME, key="data", name="data", volume=created), lost)
    ]
    assert keeping.folder_of(commands) == ("" if lost else "kept")


@pytest.mark.parametrize(("ipam_driver", "lost"), [("default", ""), ("infoblox", "networks of plugins are not kept")])
def test_a_network_is_kept_on_a_full_disk(ipam_driver: str, lost: str) -> None:
    state = network(ipam_driver=ipam_driver)
    created = None if lost else NetworkCreateRequested(at=5, settings=state.settings, restored=True)
    (command,) = keeping.network(FULL, state)
    assert (command.removed, command.lost) == (
        RemovedObject(kind=ObjectKind.NETWORK, key="id-net", name="net", network=created),
        lost,
    )


@pytest.mark.parametrize(
    ("terms", "fields", "options", "lost"),
    [
        (TERMS, PULLED, {"deleted": True}, [""]),
        (FULL, {}, {"deleted": True}, ["full"]),
        (FULL, {}, {"deleted": False}, [""]),
        (replace(TERMS, no_room_for_images="short"), {}, {"deleted": True}, ["short"]),
        (TERMS, {}, {"deleted": True, "needs_space": True}, [""]),
        (
            TERMS,
            PULLED,
            {"deleted": True, "needs_space": True},
            ["a prune does not keep layers that can be pulled again"],
        ),
        (None, {}, {"deleted": True}, []),
        (TERMS, {"platform": None}, {"deleted": True}, []),
        (TERMS, {"config": None}, {"deleted": True}, []),
    ],
)
def test_the_layers_of_an_image_are_kept_if_there_is_room(
    terms: Any, fields: dict[str, Any], options: dict[str, bool], lost: list[str]
) -> None:
    state = image(**fields)
    removal = Removal(image=state, delete=options["deleted"])
    commands = keeping.image(terms, put_image(Images(), state), removal, needs_space="needs_space" in options)
    assert [command.lost for command in commands] == lost


@pytest.mark.parametrize("target", ["index", "manifest"])
@pytest.mark.parametrize("was_pushed", [True, False])
def test_a_prune_keeps_an_image_if_no_registry_has_had_the_target_of_its_tag(target: str, was_pushed: bool) -> None:
    documents = index_of("id-shop") if target == "index" else replace(index_of("id-shop"), indexes=())
    sources = frozenset({f"shop@sha256:{target if was_pushed else 'other'}"})
    state = image(names={tag("shop"): f"sha256:{target}"}, documents=documents, sources=sources)
    removal = Removal(image=state, names=(tag("shop"),), delete=True)
    (command,) = keeping.image(TERMS, put_image(Images(), state), removal, needs_space=True)
    assert bool(command.lost) == was_pushed


def test_a_kept_image_has_the_names_that_it_has_lost() -> None:
    fields = distinct("created_at", "labels", "parent")
    image_id, digest = "sha256:" + "2" * 64, "docker.io/library/a@sha256:" + "1" * 64
    names = {tag("a"): "sha256:index", tag("b"): "", tag("c"): "", digest: "sha256:index"}
    copied = {"compressed": {"layer": blob("small")}, "signatures": ("signature",)}
    state = image(added_at=3, image_id=image_id, names=names, documents=index_of(image_id), **fields | copied | PULLED)
    images = put_image(Images(), state)
    in_index = Target(digest="sha256:index", image_id=image_id)
    added = ImageAdded(at=3, platform=state.platform, layers=state.layers, config=state.config, origin="undo", **fields)
    expected = RemovedImage(
        added=added,
        deleted=True,
        target=image_alone(image_id),
        tags={tag("a"): in_index, tag("b"): image_alone(image_id)},
        digests={digest: in_index},
        sources=("shop@1",),
        documents=state.documents,
        blobs=tuple(sorted(state.blobs | state.documents.blobs)),
        **copied,
    )
    (command,) = keeping.image(TERMS, images, Removal(image=state, names=(tag("a"), tag("b"), digest), delete=True))
    assert command.removed == RemovedObject(kind=ObjectKind.IMAGE, key=state.image_id, name="a:latest", image=expected)
    assert keeping.image(TERMS, images, Removal(image=state, delete=True))[0].removed.name == "2" * 12


def test_other_objects_are_only_listed_and_nothing_is_kept_without_terms() -> None:
    (command,) = keeping.only_listed(TERMS, ObjectKind.SECRET, "key", "never")
    assert (command.removed, command.lost) == (RemovedObject(kind=ObjectKind.SECRET, key="key", name="key"), "never")
    assert keeping.only_listed(None, ObjectKind.SECRET, "key", "never") == ()
    assert keeping.volume(None, volume()) == keeping.network(None, network()) == ()


@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        ({}, True),
        ({"anonymous": True}, False),
        ({"options": BIND_OPTIONS}, False),
        ({"labels": {KEEP_LABEL: "true"}}, False),
        ({"references": frozenset({"id-app", "gone"})}, True),
        ({"references": frozenset({"id-db"})}, False),
    ],
)
def test_named_volumes_without_protection_are_endangered(views: Views, fields: dict[str, Any], expected: bool) -> None:
    put(
        views,
        volume(**fields),
        container(),
        container("db", service("db") | {KEEP_LABEL: "true"}, mounts=(mount("data"),)),
    )
    assert bool(forecast.endangered_volumes(views)) == expected


@pytest.mark.parametrize(
    ("sizes", "free", "warnings"),
    [
        ({"a": 250}, 150, []),
        ({"a": 251, "b": 1}, 150, ["the volume a (251B) after a removal: kept files may take at most 25%"]),
        ({"a": 1, "b": 1}, 149, ["the volumes a, b after a removal: less than 15%"]),
        ({"plugin": 999}, 0, ["the volume plugin after a removal: volumes of plugins"]),
    ],
)
def test_a_warning_names_the_volumes_that_would_not_be_kept(
    sizes: dict[str, int], free: int, warnings: list[str]
) -> None:
    volumes = [volume(name, options={name: "x"}) for name in sizes]
    check_sentences(
        forecast.unkept_volume_warnings(volumes, sizes, "25%", "15%", DiskSpace(total=1000, free=free)), warnings
    )
