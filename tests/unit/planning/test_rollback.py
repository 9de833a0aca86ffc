"""The pure parts of rollback: verdicts, the target, the limits, and the steps."""

from __future__ import annotations

from typing import Any
from unittest.mock import Mock

import msgspec
import pytest
from msgspec.structs import replace

from engine.aggregates.catalog import DEPLOYMENT
from engine.aggregates.container.lifecycle import Status
from engine.aggregates.container.state import ContainerState
from engine.aggregates.deployment import Deployment, HistoryState, HistoryStatus, Member, Verdict
from engine.aggregates.image.image import ImageAdded
from engine.aggregates.kept import KeptState, KeptStatus, ObjectKind, RemovedImage, RemovedObject
from engine.aggregates.network.network import NetworkSettings, NetworkState, NetworkStatus
from engine.aggregates.values.container.compose import PROJECT_LABEL
from engine.aggregates.values.container.config import HostConfig
from engine.aggregates.values.network.endpoints import NetworkAttachment
from engine.config.daemon import DaemonConfig
from engine.eventlog.codec import EventCodec
from engine.lib.errors import Rejected
from engine.planning.rollback import steps, targets
from engine.planning.rollback.choice import choose_target
from engine.planning.rollback.members import member_of
from engine.projections.views import Views
from tests.support.parts.views import claims_of, views

__all__ = ["views"]
APP = Member(container_id="app", name="app", role="app", images=("image",))


def add(views: Views, name: str, **fields: Any) -> Member:
    state = replace(ContainerState(container_id=name, name=name, status=Status.RUNNING, run=1, started_at=1), **fields)
    views.containers.settle(f"container:{name}", state)
    return member_of(state, views)


def history_of(verdicts: str) -> HistoryState:
    deployments = (
        Deployment(number=n, lineage=tuple(range(1, n + 1)), members=(APP,), began_at=n, verdict=Verdict(verdict))
        for n, verdict in enumerate(verdicts.split(), 1)
    )
    return HistoryState(scope="container/app", status=HistoryStatus.DEPLOYED, deployments=tuple(deployments))


@pytest.mark.parametrize(
    ("verdicts", "number", "skipped"),
    [("good good good", 2, []), ("good untried failed good", 1, [3, 2]), ("untried untried failed failed", 2, [3])],
)
def test_the_right_deployment_is_chosen_as_rollback_target(verdicts: str, number: int, skipped: list[int]) -> None:
    target, others = choose_target(history_of(verdicts), [ContainerState(container_id="app")], "", with_data=False)
    assert (target.number, [each.number for each in others]) == (number, skipped)


def test_a_failed_deployment_is_never_the_target() -> None:
    with pytest.raises(Rejected, match="no earlier deployment that did not fail"):
        choose_target(history_of("failed good"), [], "", with_data=False)


def test_failed_deployments_are_dropped_first_and_the_target_is_kept(views: Views) -> None:
    add(views, "app")
    history = history_of("good good untried failed untried failed")
    assert [each.number for each in targets.drops(history, views, DaemonConfig(deployments_kept=2), 0)] == [4, 1]


def test_an_image_of_a_deployment_keeps_one_record_after_its_expiry(views: Views) -> None:
    views.deployments.settle("deployment:container/app", history_of("good"))
    for name in ("earlier", "last", "tag"):
        image = RemovedImage(added=Mock(ImageAdded, layers=()), target=Mock(), deleted=name != "tag")
        removed = RemovedObject(kind=ObjectKind.IMAGE, key="image", name=name, image=image)
        views.kept.settle(f"kept:{name}", KeptState(kept_id=name, status=KeptStatus.KEPT, removed=removed))
    assert [record.kept_id for record in claims_of(views).expirable(1)] == ["earlier", "tag"]


def test_only_the_projects_own_unshared_networks_are_removed(views: Views) -> None:
    attachments = {name: NetworkAttachment(name=name, network_id=name) for name in ("own", "shared", "external")}
    for name in attachments:
        settings = NetworkSettings(
            name=name, driver="bridge", labels={} if name == "external" else {PROJECT_LABEL: "a"}
        )
        network = NetworkState(network_id=name, status=NetworkStatus.READY, settings=settings)
        views.networks.settle(f"network:{name}", network)
    add(views, "proxy", networks=(attachments["shared"],))
    new = add(views, "new", networks=tuple(attachments.values()))
    assert [each.network_id for each in steps.removals("project/a", [APP], [new], (), views).networks] == ["own"]


def test_a_container_restarts_with_the_owner_of_its_namespace(views: Views) -> None:
    members = [
        add(views, "sidecar", host=HostConfig(network_mode="container:app")),
        add(views, "app"),
        add(views, "db"),
    ]
    removals = steps.removals("project/a", members, members, {"app"}, views)
    assert ({state.name for state in removals.stop}, removals.containers) == ({"app", "sidecar"}, ())


def test_the_deployments_of_versions_0_3_and_0_4_are_understood() -> None:
    member = {"container_id": "a", "name": "web", "role": "web", "on_failure": "rollback"}
    member |= {"standing": "working", "may_exit": True, "failed_exits": 1, "verdict": "good", "blamed": None}
    update = {"number": 2, "lineage": [1, 2], "members": [member], "began_at": 2, "is_update": True}
    stored = [
        ("began", {"deployment": {"number": 1, "lineage": [1], "members": [member], "began_at": 1}}),
        ("began", {"deployment": update}),
        ("judged", {"number": 2, "verdict": "failed", "failure": "exit", "role": "web"}),
        ("responded", {"response": {"number": 2, "at": 3, "images": ["i"], "has_failed_before": True}}),
        ("rollback_requested", {"rollback": {"to": 1, "wanted": [member]}}),
        ("rolled_back", {}),
        ("update_checked", {"skipped": "it has failed before"}),
    ]
    codec, state = EventCodec(DEPLOYMENT.events), DEPLOYMENT.initial("container/web")
    for name, fields in stored:
        event = codec.decode(f"deployment.{name}@1", msgspec.msgpack.encode((0, "", "", "", fields)))[2]
        state = DEPLOYMENT.evolve(state, event)
    assert (state.status, state.current.members[0].is_changed) == (HistoryStatus.DEPLOYED, True)


def test_the_deployments_of_version_0_2_are_ignored() -> None:
    member = {"container_id": "a", "name": "web", "image_id": "i", "recipe": {"owner": "o", "box": b""}}
    stored = {
        "recorded": {"deployment": {"number": 1, "deployed_at": 1, "replaced_at": 2, "members": [member]}},
        "snapshots_settled": {"number": 1},
        "rollback_requested": {"rollback": {"to": 1, "stop": [["a"]], "create": [member], "restore": ["v@s"]}},
        "data_rolled_back": {},
        "rollback_failed": {"error": "no"},
        "dropped": {"number": 1, "reason": "old"},
    }
    codec, state = EventCodec(DEPLOYMENT.events), DEPLOYMENT.initial("container/web")
    for name, fields in stored.items():
        event = codec.decode(f"deployment.{name}@1", msgspec.msgpack.encode((0, "", "", "", fields)))[2]
        assert DEPLOYMENT.evolve(state, event) == state
