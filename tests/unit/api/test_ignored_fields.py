"""A field of a body that is accepted and not applied is named in a warning."""

import json
from pathlib import Path
from typing import Any

import pytest

from engine.api.create_request import CreateBody, convert_create_body, discarded_fields
from engine.api.http.ignored_fields import warning_about
from engine.api.http.json_bodies import decode_json
from engine.api.routes.container.update import UpdateBody
from engine.version import API_VERSION_MAX, ApiVersion
from tests.support.served_engine import running_engine
from tests.support.spec import DEFINITIONS, fields_of

MAC = "02:00:00:00:00:01"


def ignored_at_create(document: dict[str, Any], version: ApiVersion) -> list[str]:
    ignored: list[str] = []
    body = decode_json(json.dumps({"Image": "busybox", **document}).encode(), CreateBody, ignored)
    converted, _ = convert_create_body(body, version, cgroup_v2=True)
    return [*ignored, *discarded_fields(body, converted, version)]


def endpoint(**settings: object) -> dict[str, Any]:
    return {"NetworkingConfig": {"EndpointsConfig": {"bridge": settings}}}


def test_an_update_reports_every_setting_of_the_specification_that_its_body_lacks() -> None:
    lacking = sorted(fields_of(DEFINITIONS["HostConfig"]).keys() - set(UpdateBody.__struct_encode_fields__))
    ignored: list[str] = []
    decode_json(json.dumps(dict.fromkeys(lacking, "x")).encode(), UpdateBody, ignored)
    assert ignored == lacking
    assert {"PortBindings", "SecurityOpt"} < set(ignored)


@pytest.mark.parametrize(
    ("document", "version", "ignored"),
    [
        ({"Memory": 1, "hostconfig": {"CpuCount": 2}}, API_VERSION_MAX, ["Memory", "HostConfig.CpuCount"]),
        ({"PortBindings": {"80/tcp": [{"HostPort": ""}]}}, API_VERSION_MAX, ["PortBindings"]),
        ({"HostConfig": {"Mounts": [{"Type": "tmpfs", "Size": 1}]}}, API_VERSION_MAX, ["HostConfig.Mounts.Size"]),
        ({"CpuCount": 0, "LogConfig": {"Type": "", "Config": None}, "ConsoleSize": [0, 0]}, API_VERSION_MAX, []),
        (endpoint(IPAddress="10.0.0.2", Alias="a"), API_VERSION_MAX, ["NetworkingConfig.EndpointsConfig.Alias"]),
        (endpoint(GwPriority=1), (1, 47), ["NetworkingConfig.EndpointsConfig.GwPriority"]),
        ({"HostConfig": {"Annotations": {"a": "b"}, "ConsoleSize": [0, 0]}}, (1, 41), ["HostConfig.Annotations"]),
        ({"Healthcheck": {"StartInterval": 10**9}}, (1, 43), ["Healthcheck.StartInterval"]),
        ({"MacAddress": MAC}, API_VERSION_MAX, ["MacAddress"]),
        ({"MacAddress": MAC, "HostConfig": {"Sysctls": {"net.ipv4.conf.eth0.forwarding": "1"}}}, (1, 43), []),
    ],
)
def test_ignored_fields_of_a_new_container(document: dict[str, Any], version: ApiVersion, ignored: list[str]) -> None:
    assert ignored_at_create(document, version) == ignored


def test_hostile_names_make_a_short_line_of_ascii() -> None:
    warning = warning_about(f'{number}\r\n"ä' + "x" * 10_000 for number in range(1000))
    assert warning.isascii()
    assert warning.isprintable()
    assert len(warning) < 2500
    assert "and 980 more" in warning


async def test_the_warning_is_in_a_header_and_in_the_response_that_has_a_field_for_it(tmp_path: Path) -> None:
    warning = "Size: not supported by this request or API version. Discarded."
    body, headers = b'{"Name": "data", "Size": 5}', {"Content-Type": "application/json"}
    async with running_engine(tmp_path) as engine:
        status, received, _ = await engine.served.ask("POST", "/volumes/create", body=body, headers=headers)
        assert (status, received["warning"]) == (201, f'299 - "{warning}"')
        assert (await engine.ask("POST", "/networks/create", {"Name": "web", "Size": 5}))[1]["Warning"] == warning
