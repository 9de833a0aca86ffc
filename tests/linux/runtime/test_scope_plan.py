"""Limits as systemd's properties."""

from typing import Any

import pytest

from engine.drivers.linux.runtime import scope_plan
from engine.drivers.linux.runtime.device_program import DeviceRule
from engine.drivers.linux.runtime.scope_plan import INFINITY, Scope


@pytest.mark.parametrize(
    ("name", "path"),
    [
        ("system.slice", "/system.slice"),
        ("a-b-c.slice", "/a.slice/a-b.slice/a-b-c.slice"),
        ("-.slice", ""),
    ],
)
def test_a_slice_is_nested_in_the_parent_slices_that_its_name_implies(name: str, path: str) -> None:
    assert scope_plan.slice_path(name) == path


@pytest.mark.parametrize("name", ["a", "a--b.slice", "-a.slice", ".slice", "a/b.slice"])
def test_an_invalid_slice_name_is_refused(name: str) -> None:
    with pytest.raises(ValueError, match="invalid slice name"):
        scope_plan.slice_path(name)


def test_a_scope_is_parsed_from_runcs_form_and_from_its_path() -> None:
    scope = scope_plan.scope_of("web-front.slice:docker:abc")
    assert scope == Scope(name="docker-abc.scope", slice="web-front.slice")
    assert scope.path == "/web.slice/web-front.slice/docker-abc.scope"
    assert Scope.at(scope.path) == scope
    assert scope_plan.scope_of("/docker/abc") is None
    assert Scope.at("/docker/abc") is None


@pytest.mark.parametrize(
    ("resources", "expected"),
    [
        ({}, {}),
        (
            {"memory": {"limit": 64, "swap": 128, "reservation": 32}},
            {"MemoryMax": 64, "MemorySwapMax": 64, "MemoryLow": 32},
        ),
        ({"memory": {"limit": 64, "swap": -1}}, {"MemoryMax": 64, "MemorySwapMax": INFINITY}),
        ({"cpu": {"shares": 1024}}, {"CPUWeight": 100}),
        (
            {"cpu": {"quota": 50_000, "period": 100_000}},
            {"CPUQuotaPeriodUSec": 100_000, "CPUQuotaPerSecUSec": 500_000},
        ),
        ({"cpu": {"cpus": "0,9"}}, {"AllowedCPUs": b"\x01\x02"}),
        ({"pids": {"limit": -1}}, {"TasksMax": INFINITY}),
        ({"blockIO": {"weight": 1000}}, {"IOWeight": 10000}),
        (
            {"blockIO": {"throttleReadBpsDevice": [{"major": 8, "minor": 0, "rate": 5}]}},
            {"IOReadBandwidthMax": [("/dev/block/8:0", 5)]},
        ),
    ],
)
def test_limits_are_converted_to_unit_properties(resources: dict[str, Any], expected: dict[str, Any]) -> None:
    assert {name: value for name, (_, value) in scope_plan.properties(resources, "io.weight")} == expected


@pytest.mark.parametrize(("weight", "io_weight"), [(10, 10), (100, 100), (300, 2300), (1000, 10000)])
def test_systemd_gets_the_weight_that_it_converts_to_the_requested_one_of_bfq(weight: int, io_weight: int) -> None:
    assert scope_plan.properties({"blockIO": {"weight": weight}}, "io.bfq.weight") == [("IOWeight", ("t", io_weight))]


def test_a_reservation_of_minus_one_reserves_nothing() -> None:
    assert scope_plan.properties({"memory": {"reservation": -1}}, "io.weight") == [("MemoryLow", ("t", 0))]


def test_quotas_are_whole_percents() -> None:
    """Otherwise systemd would round them at its next reload, and the limit would change."""
    rounded = scope_plan.rounded({"cpu": {"quota": 12_345, "period": 100_000}})
    assert rounded["cpu"]["quota"] == 13_000
    complete = {"cpu": {"quota": 50_000, "period": 100_000}}
    assert scope_plan.rounded(complete) is complete


def test_device_rules_are_converted_where_systemd_can_express_them() -> None:
    rules = [
        DeviceRule(allow=False),
        DeviceRule(allow=True, type="c", access="m"),
        DeviceRule(allow=True, type="c", major=1, minor=3),
        DeviceRule(allow=True, type="c", major=136),
    ]
    names = scope_plan.device_names("Character devices:\n  1 mem\n136 pts\n\nBlock devices:\n  8 sd\n")
    assert scope_plan.device_properties(rules, names) == [
        ("DevicePolicy", ("s", "strict")),
        ("DeviceAllow", ("a(ss)", [("char-*", "m"), ("/dev/char/1:3", "rwm"), ("char-pts", "rwm")])),
    ]
    denied = DeviceRule(allow=False, type="c", major=1, minor=3)
    for beyond in (DeviceRule(allow=True), denied, DeviceRule(allow=True, type="b", major=77)):
        assert scope_plan.device_properties([*rules, beyond], names) == []
