"""Every action has a class of risk, and a request needs the actions for all that it does."""

import pytest

from engine.api.actions import further_action
from engine.api.risks import GROUPS, RISKS, warnings_of
from engine.config.authorization import Rule
from scripts.reference.actions import ACCESS_PAGE, PAGE, access_page, actions_page, requests_by_action
from tests.architecture.imports import ROOT


def test_every_route_has_exactly_one_class() -> None:
    assert sorted(action for group in GROUPS for action in group.actions.split()) == sorted(requests_by_action())


def test_the_page_is_up_to_date() -> None:
    assert (ROOT / PAGE).read_text() == actions_page(), "run `python -m scripts.reference.actions`"


def test_the_reference_lists_the_extensions_that_a_plugin_must_deny() -> None:
    page = (ROOT / ACCESS_PAGE).read_text()
    assert page == access_page(), "run `python -m scripts.reference.actions`"
    assert all(f"`{request}`" in page for request in ("GET /why", "PUT /containers/{name}/egress"))


@pytest.mark.parametrize(
    ("action", "query", "further"),
    [
        ("image.pull", {"fromImage": "alpine", "fromSrc": "-"}, ""),
        ("image.pull", {"fromSrc": "http://169.254.169.254/"}, "image.import"),
        ("image.pull", {"fromImage": ""}, "image.import"),
        ("container.top", {}, ""),
        ("container.top", {"ps_args": "aux"}, ""),
        ("container.top", {"ps_args": "axeww"}, "container.top-options"),
        ("container.start", {}, ""),
    ],
)
def test_parameters_that_give_more_need_a_further_action(action: str, query: dict[str, str], further: str) -> None:
    assert further_action(action, query) == further
    assert not further or further in RISKS


def test_rules_that_grant_more_than_they_appear_to_get_a_warning() -> None:
    rules = [
        Rule(users=("*",), allow=("container.list", "image.pull", "container.top")),
        Rule(name="nodes", users=("carol",), allow=("swarm.join", "volume.*"), deny=("*.create", "*.inspect")),
    ]
    assert list(warnings_of(rules)) == [
        "authorization rule nodes can lead to root on the host: it allows swarm.join",
        "authorization rule nodes can show secrets: it allows volume.list",
    ]


def test_renaming_can_lead_to_root_because_rules_trust_names() -> None:
    assert list(warnings_of([Rule(users=("carol",), allow=("container.rename",))])) == [
        "authorization rule 1 can lead to root on the host: it allows container.rename"
    ]
