"""Requests for networks and images that are refused, and why."""

from types import SimpleNamespace

import pytest

from engine.aggregates.container.state import ContainerState
from engine.aggregates.image.image import ImageState, ImageStatus
from engine.aggregates.values.container.config import ContainerConfig
from engine.lib.errors import Reason, Rejected
from engine.planning.image.references import tag_reference
from engine.planning.image.removal import RemovalPlans
from engine.planning.network import config_networks, ipam
from engine.planning.network.requests import CreateNetworkBody, IPAMConfigBody
from engine.projections.events.feed import EventsFeed
from engine.projections.images import Names
from engine.projections.views import Views
from tests.support.parts.views import claims_of

IMAGE = "sha256:" + "e5" * 32


def test_a_pool_without_a_subnet_is_refused_as_by_dockerd() -> None:
    with pytest.raises(Rejected) as refusal:
        ipam.validate([IPAMConfigBody(gateway="10.0.0.1")], enable_ipv4=True, enable_ipv6=False)
    assert refusal.value.message == "invalid network config:\ninvalid subnet : invalid CIDR block notation"


def test_a_configuration_network_has_no_operator_fields() -> None:
    with pytest.raises(Rejected, match="configuration network can only contain network specific fields"):
        config_networks.check(CreateNetworkBody(name="a", config_only=True, internal=True))


def test_an_invalid_tag_is_a_client_error() -> None:
    with pytest.raises(Rejected, match="invalid tag format") as refusal:
        tag_reference("web", "-1")
    assert refusal.value.reason is Reason.INVALID


def test_an_image_with_a_child_is_not_deleted_even_by_force() -> None:
    child = ImageState(image_id="child", status=ImageStatus.READY, parent=IMAGE)
    views = Views.empty(EventsFeed())
    views.images.changed(child.image_id, None, child)
    conflict = RemovalPlans(claims_of(views)).conflict(ImageState(image_id=IMAGE), references=(), force=True)
    assert conflict.refusal().message.endswith("(cannot be forced) - image has dependent child images")


def test_a_prune_keeps_the_tags_of_a_repository_that_a_container_names_by_digest() -> None:
    user = ContainerState(container_id="c", image_id=IMAGE, config=ContainerConfig(image=f"app@{IMAGE}"))
    tags = ["docker.io/library/app:1", "docker.io/library/other:1"]
    images = SimpleNamespace(names_of=lambda _: Names.of(tags))
    claims = SimpleNamespace(images=images, users_of_image=lambda _: [user])
    assert RemovalPlans(claims).unused_tags(ImageState(image_id=IMAGE)) == tags[1:]
