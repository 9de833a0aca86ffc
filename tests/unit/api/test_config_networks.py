"""Configuration networks: named settings, and networks that use them."""

from pathlib import Path
from typing import Any

import pytest

from tests.support.served_engine import TestEngine, running_engine

IPAM = {"Config": [{"Subnet": "10.5.0.0/16", "IPRange": "10.5.1.0/24", "Gateway": "10.5.0.9"}]}
CONFIG = {"Name": "kept", "ConfigOnly": True, "IPAM": IPAM, "Options": {"o": "p"}, "Labels": {"a": "b"}}
FROM = {"Name": "made", "Driver": "bridge", "ConfigFrom": {"Network": "kept"}}


async def create(engine: TestEngine, *bodies: dict[str, Any]) -> dict[str, Any]:
    """Create networks, and return inspect's result for the last one."""
    for body in bodies:
        status, answer = await engine.ask("POST", "/networks/create", body)
        assert status == 201, answer
    status, inspected = await engine.ask("GET", f"/networks/{bodies[-1]['Name']}")
    assert status == 200
    assert isinstance(inspected, dict)
    return inspected


async def test_a_configuration_network_reserves_no_subnet_and_is_not_pruned(tmp_path: Path) -> None:
    async with running_engine(tmp_path) as engine:
        inspected = await create(engine, CONFIG)
        assert (inspected["Driver"], inspected["Scope"], inspected["ConfigOnly"]) == ("null", "local", True)
        assert (inspected["IPAM"]["Config"], inspected["Options"], inspected["Labels"]) == (
            IPAM["Config"],
            {"o": "p"},
            {"a": "b"},
        )
        # Another network can use the subnet.
        await create(engine, {"Name": "other", "IPAM": {"Config": [{"Subnet": "10.5.0.0/16"}]}})
        assert (await engine.ask("POST", "/networks/prune"))[1]["NetworksDeleted"] == ["other"]


async def test_a_network_is_created_from_a_configuration_network(tmp_path: Path) -> None:
    async with running_engine(tmp_path) as engine:
        inspected = await create(engine, CONFIG, FROM)
        assert (inspected["Driver"], inspected["ConfigOnly"], inspected["ConfigFrom"]) == (
            "bridge",
            False,
            {"Network": "kept"},
        )
        assert (inspected["IPAM"]["Config"], inspected["Options"], inspected["Labels"]) == (
            IPAM["Config"],
            {"o": "p"},
            {"a": "b"},
        )
        status, answer = await engine.ask("POST", "/networks/create", {**FROM, "Name": "second"})
        assert (status, answer["message"]) == (
            403,
            "invalid pool request: Pool overlaps with other one on this address space",
        )


async def test_a_configuration_network_in_use_cannot_be_removed(tmp_path: Path) -> None:
    async with running_engine(tmp_path) as engine:
        await create(engine, CONFIG, FROM)
        status, answer = await engine.ask("DELETE", "/networks/kept")
        assert (status, answer["message"]) == (
            403,
            'error while removing network: configuration network "kept" is in use',
        )
        assert (await engine.ask("DELETE", "/networks/made"))[0] == 204
        assert (await engine.ask("DELETE", "/networks/kept"))[0] == 204


USER = "user-specified configurations are not supported if the network depends on a configuration network"


@pytest.mark.parametrize(
    ("body", "message"),
    [
        ({"ConfigOnly": True, "Internal": True}, "configuration network can only contain network specific fields."),
        ({"ConfigOnly": True, "Attachable": True}, "configuration network can only contain network specific fields."),
        ({"ConfigOnly": True, "ConfigFrom": {"Network": "kept"}}, "cannot depend on another configuration network"),
        ({"ConfigFrom": {"Network": "kept"}, "Labels": {"a": "c"}}, USER),
        ({"ConfigFrom": {"Network": "kept"}, "EnableIPv6": True}, USER),
        ({"ConfigFrom": {"Network": "kept"}, "IPAM": {"Config": [{"Subnet": "10.6.0.0/16"}]}}, USER),
        ({"ConfigFrom": {"Network": "kept"}, "Options": {"a": "b"}}, "network driver options are not supported if"),
    ],
)
async def test_incompatible_options_are_forbidden(tmp_path: Path, body: dict[str, Any], message: str) -> None:
    async with running_engine(tmp_path) as engine:
        await create(engine, CONFIG)
        status, answer = await engine.ask("POST", "/networks/create", {"Name": "x", **body})
        assert status == 403
        assert message in answer["message"]


async def test_config_from_refuses_an_ordinary_network(tmp_path: Path) -> None:
    async with running_engine(tmp_path) as engine:
        await engine.ensure_default_networks()
        await create(engine, {"Name": "plain"})
        status, answer = await engine.ask("POST", "/networks/create", {"Name": "x", "ConfigFrom": {"Network": "plain"}})
        assert (status, answer["message"]) == (404, 'configuration network "plain" does not exist')
