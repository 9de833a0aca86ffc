"""The syntax of egress lists, where they are refused, and how their counts are bounded."""

from typing import Any

import pytest
from msgspec.structs import replace

from engine.aggregates.container.egress_rules import check_egress, check_egress_network, check_new_list
from engine.aggregates.container.lifecycle import Status
from engine.aggregates.container.state import ContainerState
from engine.aggregates.values.container.config import HostConfig
from engine.aggregates.values.ids import ContainerID
from engine.aggregates.values.network.egress import (
    TARGETS_MAX,
    Action,
    Attempt,
    egress_policy,
    increases,
    is_news,
    merged,
    parse_policy,
)
from engine.config import builder
from engine.lib.errors import Rejected

RESTRICTED = HostConfig(security_opt=("egress=example.com:443",))
OTHERS = {"box": RESTRICTED, "free": HostConfig(), "guest": HostConfig(network_mode="container:box")}


def check(host: HostConfig, obstacle: str = "", *, remapped: bool = False) -> None:
    check_egress(host, OTHERS.__getitem__, obstacle=obstacle, remapped=remapped)


def test_the_lists_of_several_options_add_up() -> None:
    options = ("egress=Example.COM.:443, 10.0.0.0/8:1-9", "no-new-privileges", "egress:[2001:DB8::1]:*")
    policy = egress_policy(HostConfig(security_opt=options))
    assert policy is not None
    assert [(entry.host, entry.ports) for entry in policy.allowed] == [
        ("example.com", (443, 443)),
        ("10.0.0.0/8", (1, 9)),
        ("2001:db8::1/128", (1, 65535)),
    ]


@pytest.mark.parametrize(
    "text",
    [
        *("", "a.com", "a.com:0", "a.com:65536", "a.com:9-1", "a.com:1,", "*:443", "a.*.com:1", "*a.com:1", "a b:1"),
        *("10.0.0.1/8:1", "10.0.0:1", "::1:80", "[a.com]:1", "[fe80::1%eth0]:1", "record,a.com:1", "a.com:1\ndrop"),
        ",".join(f"a.com:{port}" for port in range(1, 130)),
    ],
    ids=lambda text: text[:20],
)
def test_invalid_lists_are_refused(text: str) -> None:
    with pytest.raises(Rejected, match="invalid --security-opt egress"):
        egress_policy(HostConfig(security_opt=(f"egress={text}",)))


@pytest.mark.parametrize(
    ("text", "subnet"), [("10.0.0.1/8:80", "10.0.0.0/8"), ("[2001:db8::1/32]:80", "2001:db8::/32")]
)
def test_a_subnet_with_the_address_of_a_host_is_explained(text: str, subnet: str) -> None:
    with pytest.raises(ValueError, match=f"write the subnet as {subnet},"):
        parse_policy((text,))


def test_a_wildcard_matches_only_names_below_its_domain() -> None:
    (entry,) = parse_policy(("*.example.net:443",)).allowed
    names = ("a.example.net", "a.b.example.net", "example.net", "badexample.net", "a.example.net.org")
    assert list(filter(entry.matches, names)) == ["a.example.net", "a.b.example.net"]


@pytest.mark.parametrize(
    "changes",
    [
        {"network_mode": "host"},
        {"network_mode": "container:free"},
        {"pid_mode": "host"},
        {"pid_mode": "container:free"},
        {"privileged": True},
        {"cap_add": ("all",)},
        {"cap_add": ("sys_admin",)},
        {"cap_add": ("NET_ADMIN",), "userns_mode": "host"},
        {"security_opt": None, "pid_mode": "container:box"},
        {"security_opt": None, "network_mode": "container:guest", "privileged": True},
        {"security_opt": None, "network_mode": "container:box", "pid_mode": "host"},
    ],
    ids=str,
)
def test_options_that_bypass_an_egress_list_are_refused(changes: dict[str, Any]) -> None:
    with pytest.raises(Rejected, match="cannot be enforced"):
        check(replace(RESTRICTED, **changes), remapped=True)


def test_a_refusal_names_the_option_that_is_missing() -> None:
    with pytest.raises(Rejected, match="unless it has --security-opt userns=auto"):
        check(replace(RESTRICTED, privileged=True))
    with pytest.raises(Rejected, match=r"with the same volumes and --security-opt egress=a\.com:443$"):
        check_new_list(ContainerState(container_id=ContainerID("a" * 64)), "a.com:443")


def test_the_refusal_to_record_says_that_a_stop_deletes_a_container_with_rm() -> None:
    host = replace(RESTRICTED, auto_remove=True)
    state = ContainerState(container_id=ContainerID("a" * 64), name="job", status=Status.RUNNING, host=host)
    with pytest.raises(Rejected, match="job must end first, which deletes it"):
        check_new_list(state, "record")


def test_options_that_cannot_bypass_an_egress_list_are_accepted() -> None:
    check(replace(RESTRICTED, cap_add=("NET_ADMIN", "NET_RAW")), remapped=True)
    check(HostConfig(network_mode="container:guest", pid_mode="container:box"))
    check(HostConfig(privileged=True, network_mode="container:free"), "no firewall")


def test_an_engine_or_a_network_that_cannot_filter_is_named() -> None:
    with pytest.raises(Rejected, match="cannot be enforced: no firewall"):
        check(RESTRICTED, "no firewall")
    for driver in ("host", "macvlan", "ipvlan", "overlay", "weave:latest"):
        with pytest.raises(Rejected, match=f"network wire has the driver {driver}"):
            check_egress_network(RESTRICTED, "wire", driver)


def test_a_run_causes_a_bounded_number_of_events() -> None:
    known: tuple[Attempt, ...] = ()
    events = 0
    for step in range(1, 300):
        counted = [Attempt(action=Action.REFUSED, target=f"192.0.2.1:{port}", count=step) for port in range(step)]
        increased = increases(known, counted)
        if is_news(known, increased):
            known = merged(known, increased)
            events += 1
    assert len(known) == TARGETS_MAX + 1
    assert events < TARGETS_MAX + 10
    assert sum(attempt.count for attempt in merged(known, increases(known, counted))) == 299 * 299
    assert increases(known, known) == ()


def test_the_builders_list_is_checked_when_it_is_read() -> None:
    assert builder.read({"egress": ["a.com:1", "b.com:2"]}).egress == "a.com:1,b.com:2"
    assert builder.read({"egress": []}).egress == "none"
    with pytest.raises(ValueError, match="is not HOST:PORT"):
        builder.read({"egress": "a.com"})


def test_a_wildcard_allows_names_but_is_not_a_name_itself() -> None:
    policy = parse_policy(("*.example.com:443",))
    assert policy.allows_name("www.example.com", 443)
    assert not policy.allows_name("*.example.com", 443)
