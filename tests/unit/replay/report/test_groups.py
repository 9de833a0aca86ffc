"""The group of a container, from the labels that Compose, a swarm, the kubelet and Nomad give it."""

import pytest

from replay.log.groups import Group, GroupKind, group_of, member_name

COMPOSE = {"com.docker.compose.project": "shop", "com.docker.compose.service": "web"}
STACK = {"com.docker.stack.namespace": "blog", "com.docker.swarm.task.name": "blog_db.2.q1w2e3"}
POD = {"io.kubernetes.pod.namespace": "prod", "io.kubernetes.pod.name": "api-0", "io.kubernetes.container.name": "app"}
ALLOCATION = {"com.hashicorp.nomad.alloc_id": "5f1c2a9e-77b0"}


@pytest.mark.parametrize(
    ("labels", "group", "member"),
    [
        ({}, None, ""),
        ({"com.docker.compose.project": "", "io.kubernetes.pod.name": "api-0"}, None, ""),
        (COMPOSE, Group(GroupKind.PROJECT, "shop"), "web"),
        (COMPOSE | {"com.docker.compose.container-number": "2"}, Group(GroupKind.PROJECT, "shop"), "web-2"),
        # These three run an image that Compose has built.
        (COMPOSE | STACK, Group(GroupKind.STACK, "blog"), "db.2"),
        (COMPOSE | POD, Group(GroupKind.POD, "prod/api-0"), "app"),
        (COMPOSE | ALLOCATION, Group(GroupKind.ALLOCATION, "5f1c2a9e-77b0"), ""),
    ],
)
def test_labels_name_the_group_and_the_member(labels: dict[str, str], group: Group | None, member: str) -> None:
    assert (group_of(labels), member_name(labels)) == (group, member)
