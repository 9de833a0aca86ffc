"""Small values in a request that stand for much work are refused, or handled in little time."""

import json
from collections.abc import Callable

import pytest

from engine.aggregates.container import rules
from engine.aggregates.values.container import cpusets
from engine.aggregates.values.container.config import ContainerConfig, HostConfig
from engine.aggregates.values.logging.services import multiline_pattern
from engine.aggregates.values.network.ports import exposed_ports
from engine.api.http.json_bodies import ENTRIES_MAX, decode_json
from engine.lib.errors import Rejected
from engine.planning.network import ipam
from engine.planning.network.requests import IPAMConfigBody
from tests.support.cpu_time import cpu_time_s

WORK = {
    "overlapping ports": lambda: exposed_ports(f"{first}-65535/tcp" for first in range(1, 200)),
    "overlapping CPUs": lambda: cpusets.numbers("0-8192," * 5000 + "0"),
}


@pytest.mark.parametrize("work", WORK.values(), ids=WORK)
def test_costly_input_takes_little_cpu_time(work: Callable[[], object]) -> None:
    assert cpu_time_s(work) < 0.5


def test_a_format_of_dates_has_a_limit() -> None:
    with pytest.raises(ValueError, match="is longer than"):
        multiline_pattern({"awslogs-datetime-format": "%Y" * 200_000})


def test_overlapping_ranges_are_merged() -> None:
    assert exposed_ports(["2-3", "1-4/tcp", "3/udp", "4"]) == ("1/tcp", "2/tcp", "3/tcp", "3/udp", "4/tcp")
    assert cpusets.numbers("5,0-2,1-3") == {0, 1, 2, 3, 5}


def test_lists_have_a_limit_except_arguments() -> None:
    entries = ["a=b"] * (ENTRIES_MAX + 1)
    with pytest.raises(Rejected, match="Env has more than"):
        decode_json(json.dumps({"Env": entries}).encode(), ContainerConfig)
    assert decode_json(json.dumps({"Cmd": entries}).encode(), ContainerConfig).cmd == tuple(entries)


def test_the_volumes_of_an_image_count_as_mounts() -> None:
    config = ContainerConfig(volumes={f"/{number}": {} for number in range(rules.MOUNTS_MAX)})
    with pytest.raises(Rejected, match="at most 2048 mounts"):
        rules.check(config, HostConfig(binds=("/a:/a",)), rules.RuleFacts(cpus=frozenset({0})))


def test_subnets_which_are_compared_in_pairs_have_a_limit() -> None:
    subnets = [IPAMConfigBody(subnet=f"10.0.{number}.0/24") for number in range(ipam.POOLS_MAX + 1)]
    with pytest.raises(Rejected, match="at most 128 subnets"):
        ipam.validate(subnets, enable_ipv4=True, enable_ipv6=False)


def test_the_labels_of_an_imported_container_have_no_limit() -> None:
    body = json.dumps({"Labels": {"a": "x" * (2 << 20)}}).encode()
    with pytest.raises(Rejected, match="Labels is too large"):
        decode_json(body, ContainerConfig)
    assert decode_json(body, ContainerConfig, existing=True).labels == {"a": "x" * (2 << 20)}
