"""Parsing of queries, filters, bodies, times and credentials; and the format of times in messages."""

import base64
import json
from collections.abc import Mapping
from functools import partial
from typing import Any

import msgspec
import pytest
import trio
from quart import Response

from engine.aggregates.values.container.config import ContainerConfig, HealthConfig, HostConfig, Mount
from engine.api.create_request import CreateBody
from engine.api.http.app import EngineApp
from engine.api.http.json_bodies import decode_body, decode_json
from engine.api.http.request import request
from engine.api.http.responses import json_response
from engine.api.http.streaming import frame
from engine.api.params import Query, decode_credentials
from engine.api.serializers.container_filters import ContainerFilter
from engine.api.serializers.times import ZERO_TIME, format_status, rfc3339_nano
from engine.drivers.interfaces.registry import Credentials
from engine.lib.errors import Reason, Rejected
from engine.lib.gocompat import timestamps
from engine.lib.gocompat.duration import human_duration
from engine.operations import filters
from tests.support.cpu_time import cpu_time_s
from tests.unit.api.harness import served

NS = 1_000_000_000
MINUTE, HOUR, DAY = 60 * NS, 3600 * NS, 24 * 3600 * NS


@pytest.mark.parametrize(
    ("text", "truth"),
    [
        ("", False),
        ("0", False),
        ("no", False),
        ("False", False),
        ("NONE", False),
        ("1", True),
        ("yes", True),
        ("x", True),
    ],
)
def test_booleans_are_read_by_dockers_rule(text: str, truth: bool) -> None:
    query = Query({"all": [text]})
    assert query.flag("all", default=not truth) == truth
    assert query.flag("absent", default=True)


def test_invalid_numbers_get_strconvs_messages() -> None:
    query = Query({"t": ["10"], "bad": ["ten"], "none": [""]})
    assert (query.integer("t"), query.integer("none", 5), query.integer("absent")) == (10, 5, None)
    with pytest.raises(Rejected, match=r'strconv.ParseInt: parsing "ten": invalid syntax'):
        query.integer("bad")


@pytest.mark.parametrize("text", ['{"label":["a","b=c"]}', '{"label":{"a":true,"b=c":true}}'])
def test_both_shapes_of_filters_are_read(text: str) -> None:
    parsed = filters.parse(text)
    assert parsed.get("label") == ("a", "b=c")
    assert parsed.labels("label", {"a": "1", "b": "c"})
    assert not parsed.labels("label", {"a": "1", "b": "d"})
    assert not parsed.labels("label", None)


@pytest.mark.parametrize("text", ["x", "[]", '{"a":"b"}', '{"a":{"b":"c"}}', '{"a":[1]}'])
def test_invalid_filters_are_refused(text: str) -> None:
    with pytest.raises(Rejected, match=r"^invalid filter$") as refused:
        filters.parse(text)
    assert refused.value.reason is Reason.INVALID


def check_patterns_are_refused(patterns: list[str]) -> None:
    with pytest.raises(Rejected, match="regular expressions"):
        filters.parse(json.dumps({"name": patterns}))


def test_filters_have_limits() -> None:
    """A thousand plain names or ids are fine. Each regular expression costs a call for each object."""
    names = [f"web-{number}" for number in range(filters.VALUES_MAX)]
    assert filters.parse(json.dumps({"name": names})).match_name("/my-web-1000")
    with pytest.raises(Rejected, match="more than 1024 values"):
        filters.parse(json.dumps({"name": names, "id": ["a"]}))
    assert filters.parse(json.dumps({"name": [f"web.{slot}" for slot in range(100)]})).match_name("web.99.x")
    assert filters.parse(json.dumps({"name": [r"^[\pL\pN]+$"]})).match_name("web")
    slow = [[90 * "a{0,1000}"], [49 * "a{0,1000}"], [f"{number}{4 * 'a{0,1000}'}" for number in range(99)]]
    for many in ([f"^{name}" for name in names], 32 * [600 * r"\pL"], 100 * [r"\pL{1000}"], 100 * [r"\pL{50}"], *slow):
        assert cpu_time_s(partial(check_patterns_are_refused, many)) < 0.5


def test_port_ranges_in_filters_are_not_expanded() -> None:
    wide = filters.Filters({"expose": tuple(f"0-65535/{protocol}" for protocol in range(filters.VALUES_MAX))})
    assert cpu_time_s(lambda: ContainerFilter(wide, None)) < 0.5


def test_filters_match_as_mobys_do() -> None:
    parsed = filters.parse('{"name":["^/we","other"],"id":["abc"],"dangling":["1"],"bad":["x","y"]}')
    assert parsed.match_name("/web")
    assert parsed.match_name("/another")
    assert not parsed.match_name("/shop")
    assert filters.NO_FILTERS.match_name("anything")
    assert parsed.prefix("id", "abcdef")
    assert not parsed.exact("id", "abcdef")
    assert parsed.boolean("dangling", default=False)
    assert parsed.boolean("absent", default=True)
    with pytest.raises(Rejected, match=r"invalid filter 'bad=\[x y\]'"):
        parsed.boolean("bad", default=False)
    with pytest.raises(Rejected, match="invalid filter 'bad'"):
        parsed.validate({"name", "id", "dangling"})


@pytest.mark.parametrize(
    ("text", "time_ns"),
    [
        ("0", 0),
        ("1700000000", 1_700_000_000 * NS),
        ("1700000000.5", 1_700_000_000 * NS + NS // 2),
        ("1700000000.000000001", 1_700_000_000 * NS + 1),
        ("2023-11-14T22:13:20Z", 1_700_000_000 * NS),
        ("2023-11-14T22:13:20.123456789Z", 1_700_000_000 * NS + 123_456_789),
        ("2023-11-15T00:13:20+02:00", 1_700_000_000 * NS),
        ("2023-11-14T22:13:20", 1_700_000_000 * NS),
        ("2023-11-14T22:13", 1_699_999_980 * NS),
        ("2023-11-14", 1_699_920_000 * NS),
        ("10m", 2_000_000_000 * NS - 10 * MINUTE),
        ("1h30m", 2_000_000_000 * NS - 90 * MINUTE),
        ("1.5h", 2_000_000_000 * NS - 90 * MINUTE),
        ("-10s", 2_000_000_000 * NS + 10 * NS),
    ],
)
def test_timestamps_are_parsed_in_every_format(text: str, time_ns: int) -> None:
    assert timestamps.timestamp_ns(text, now_ns=2_000_000_000 * NS) == time_ns


@pytest.mark.parametrize("text", ["yesterday", "10 m", "2023-13-01", "1h-3m", "12:00", "1.2.3"])
def test_an_invalid_timestamp_is_refused(text: str) -> None:
    with pytest.raises(Rejected, match="failed to parse value as time or duration"):
        timestamps.timestamp_ns(text, now_ns=0)


class Body(ContainerConfig, frozen=True, kw_only=True, rename="pascal"):
    host_config: HostConfig | None = None


def test_bodies_are_read_as_go_reads_them() -> None:
    text = """{"image": "a", "Cmd": "echo hi", "Hostname": null, "LABELS": {"Keep": "Case"}, "Unknown": 1,
        "Healthcheck": {"test": ["NONE"], "Interval": null},
        "HostConfig": {"memory": 5, "PortBindings": {"80/tcp": [{"hostport": "1"}], "81/tcp": null}, "Init": null}}"""
    body = decode_json(text.encode(), Body)
    assert (body.image, body.cmd, body.hostname, body.labels) == ("a", ("echo hi",), "", {"Keep": "Case"})
    assert body.healthcheck == HealthConfig(test=("NONE",))
    host = body.host_config
    assert host is not None
    assert (host.memory, host.init) == (5, None)
    bindings = host.port_bindings
    assert isinstance(bindings, Mapping)
    assert bindings["81/tcp"] is None
    assert (bindings["80/tcp"] or ())[0].host_port == "1"
    assert decode_json(b"null", Body) == Body()


@pytest.mark.parametrize(
    ("body", "message"),
    [
        (b"{", "invalid JSON: "),
        (b"{} {}", "unexpected content after JSON"),
        (b'{"Memory": "much"}', "invalid JSON: Expected `int`, got `str`"),
        (b"[]", "invalid JSON: Expected `object`, got `array`"),
    ],
)
def test_bad_bodies_are_refused(body: bytes, message: str) -> None:
    with pytest.raises(Rejected) as refused:
        decode_json(body, HostConfig)
    assert refused.value.message.startswith(message)
    assert refused.value.reason is Reason.INVALID


async def test_wrong_content_types_and_empty_bodies_get_mobys_messages() -> None:
    def register(app: EngineApp) -> None:
        @app.route("/body", methods=["POST"])
        async def body() -> Response:
            required = Query.of(request).text("required") != "0"
            return json_response({"cmd": (await decode_body(request, ContainerConfig, required=required)).cmd})

    json_type = {"Content-Type": "application/json"}
    async with served(register) as engine:

        async def ask(body: bytes, headers: dict[str, str], query: str = "") -> tuple[int, Any]:
            status, _, answer = await engine.ask("POST", f"/body{query}", body=body, headers=headers)
            return status, json.loads(answer)

        message = "unsupported Content-Type header (text/plain): must be 'application/json'"
        assert await ask(b"{}", {"Content-Type": "text/plain"}) == (400, {"message": message})
        message = "malformed Content-Type header (): mime: no media type"
        assert await ask(b"{}", {}) == (400, {"message": message})
        message = "invalid JSON: got EOF while reading request body"
        assert await ask(b"", json_type) == (400, {"message": message})
        assert await ask(b"", {}, "?required=0") == (200, {"cmd": None})
        assert await ask(b'{"Cmd":["a"]}', {"Content-Type": "application/json; charset=utf-8"}) == (200, {"cmd": ["a"]})


async def test_large_bodies_delay_no_other_client_and_excessive_ones_are_refused() -> None:
    """The second client is served while the values of the first one are read."""

    def register(app: EngineApp) -> None:
        @app.route("/body", methods=["POST"])
        async def body() -> Response:
            return json_response({"cmd": (await decode_body(request, ContainerConfig)).cmd})

    json_type = {"Content-Type": "application/json"}
    async with served(register) as engine:
        answers: list[int] = []

        async def large() -> None:
            body = b'{"X":[' + (b"[" + b"0," * 10_000 + b"0],") * 150 + b"0]}"
            answers.append((await engine.ask("POST", "/body", body=body, headers=json_type))[0])

        async with trio.open_nursery() as nursery:
            nursery.start_soon(large)
            pings = 0
            while not answers:
                assert (await engine.ask("GET", "/_ping"))[0] == 200
                pings += 1
        assert answers == [200]
        assert pings > 12
        status, _, answer = await engine.ask("POST", "/body", body=b" " * (5 << 20), headers=json_type)
        assert (status, json.loads(answer)) == (413, {"message": "http: request body too large"})


async def test_a_zero_byte_in_a_parameter_is_refused() -> None:
    """`ps` and other programs cannot receive it as an argument."""

    def register(app: EngineApp) -> None:
        @app.route("/top")
        async def top() -> Response:
            return json_response(Query.of(request).text("ps_args"))

    async with served(register) as engine:
        assert (await engine.ask("GET", "/top?ps_args=-ef"))[0] == 200
        status, _, answer = await engine.ask("GET", "/top?ps_args=%00")
        assert (status, b"zero byte" in answer) == (400, True)


def test_registry_credentials_are_decoded_and_never_shown() -> None:
    credentials = {"username": "me", "password": "p?>~", "serveraddress": "https://r"}
    for encode in (base64.urlsafe_b64encode, base64.b64encode):
        encoded = encode(json.dumps(credentials).encode()).decode()
        for text in (encoded, encoded.rstrip("=")):
            actual = decode_credentials(text)
            assert actual == Credentials(username="me", password="p?>~")
            assert "p?>~" not in repr(actual)
    pair = base64.b64encode(b"me:secret").decode()
    encoded = base64.urlsafe_b64encode(json.dumps({"auth": pair}).encode()).decode()
    assert decode_credentials(encoded) == Credentials(username="me", password="secret")
    assert decode_credentials("") is None
    assert decode_credentials(base64.urlsafe_b64encode(b"{}").decode()) is None
    with pytest.raises(Rejected, match="X-Registry-Auth"):
        decode_credentials("%%%")


def test_times_are_written_as_go_writes_them() -> None:
    assert rfc3339_nano(0) == ZERO_TIME
    assert rfc3339_nano(1_700_000_000 * NS) == "2023-11-14T22:13:20Z"
    assert rfc3339_nano(1_700_000_000 * NS + 120_000_000) == "2023-11-14T22:13:20.12Z"
    assert rfc3339_nano(1_700_000_000 * NS + 1) == "2023-11-14T22:13:20.000000001Z"


@pytest.mark.parametrize(
    ("duration", "expected"),
    [
        (0, "Less than a second"),
        (NS, "1 second"),
        (59 * NS, "59 seconds"),
        (MINUTE, "About a minute"),
        (3 * MINUTE, "3 minutes"),
        (59 * MINUTE, "59 minutes"),
        (HOUR, "About an hour"),
        (89 * MINUTE, "About an hour"),
        (90 * MINUTE, "2 hours"),
        (47 * HOUR, "47 hours"),
        (2 * DAY, "2 days"),
        (14 * DAY, "2 weeks"),
        (60 * DAY, "2 months"),
        (729 * DAY, "24 months"),
        (730 * DAY, "2 years"),
    ],
)
def test_durations_are_formatted_like_go_units(duration: int, expected: str) -> None:
    assert human_duration(duration) == expected


def test_the_status_column_is_dockers() -> None:
    now = 10 * HOUR
    assert format_status("running", now_ns=now, started_at_ns=now - 3 * MINUTE) == "Up 3 minutes"
    assert format_status("running", now_ns=now, started_at_ns=now, health="healthy").endswith("(healthy)")
    assert format_status("running", now_ns=now, started_at_ns=now, health="starting").endswith("(health: starting)")
    assert format_status("paused", now_ns=now, started_at_ns=now - 2 * NS) == "Up 2 seconds (Paused)"
    assert format_status("exited", now_ns=now, finished_at_ns=now - HOUR, exit_code=3) == "Exited (3) About an hour ago"
    assert format_status("created", now_ns=now) == "Created"


def test_frames_have_the_stdcopy_header() -> None:
    assert frame(2, b"oops") == b"\x02\x00\x00\x00\x00\x00\x00\x04oops"


def test_structs_of_bodies_keep_their_defaults() -> None:
    assert msgspec.json.encode(decode_json(b"{}", HostConfig)) == b"{}"


@pytest.mark.parametrize("text", ["9" * 40, "-" + "9" * 19, "9" * 5000, "9" * 30 + "h", "99999999999h"])
def test_timestamps_beyond_the_range_of_the_log_are_refused(text: str) -> None:
    with pytest.raises(Rejected, match="failed to parse value as time or duration"):
        timestamps.timestamp_ns(text, now_ns=2_000_000_000 * NS)


@pytest.mark.parametrize("text", ["9" * 40, "9" * 5000, "-" + "9" * 19])
def test_numbers_beyond_64_bits_are_refused(text: str) -> None:
    with pytest.raises(Rejected, match="value out of range"):
        Query({"t": [text]}).integer("t")
    with pytest.raises(Rejected, match="invalid JSON"):
        decode_json(f'{{"Memory": {text[:300]}}}'.encode(), HostConfig)


@pytest.mark.parametrize(
    "body", [b"[" * 100_000, b'{"Volumes":' * 100_000, b'{"Volumes": ' + b'{"a":' * 80 + b"1" + b"}" * 81]
)
def test_endless_nesting_is_refused(body: bytes) -> None:
    """This also applies to parts that are stored as received, because the log could not be read otherwise."""
    with pytest.raises(Rejected, match="exceeded max depth"):
        decode_json(body, ContainerConfig)


def test_invalid_utf8_is_decoded_as_in_go() -> None:
    assert decode_json(b'{"Hostname": "a\xffb"}', ContainerConfig).hostname == "a\ufffdb"


def test_bad_base64_within_credentials_is_refused() -> None:
    with pytest.raises(Rejected, match="invalid X-Registry-Auth header"):
        decode_credentials(base64.urlsafe_b64encode(b'{"auth": "\xc3\xbc"}').decode())


def test_json_keys_are_case_folded_as_in_go() -> None:
    config = decode_json('{"Uſer": "1000", "Hoﬆname": "x"}'.encode(), ContainerConfig)
    assert (config.user, config.hostname) == ("1000", "")


def test_the_searches_of_a_filter_share_one_budget() -> None:
    parsed = filters.parse(json.dumps({"name": ["a[ab]{1000}c"]}))
    with pytest.raises(Rejected, match="too large for this much text"):
        any(parsed.match_name("x" * 200) for _ in range(1000))


def test_null_in_a_filter_is_an_empty_value() -> None:
    assert filters.parse('{"label": [null], "name": {"web": null}}').values == {"label": ("",), "name": ("web",)}


def test_null_in_a_list_or_a_map_is_the_zero_value() -> None:
    body = b'{"ExposedPorts": {"80/tcp": null}, "Labels": {"k": null}, "Cmd": [null], "HostConfig": {"Mounts": [null]}}'
    decoded = decode_json(body, CreateBody)
    assert (decoded.exposed_ports, decoded.labels, decoded.cmd) == ({"80/tcp": {}}, {"k": ""}, ("",))
    assert decoded.host_config.mounts == (Mount(),)


@pytest.mark.parametrize(
    ("text", "bound_ns"),
    [("-62135596800.000000000", None), ("-62135596799", -(2**63)), ("32472144000", 2**63 - 1), ("5", 5 * NS)],
)
def test_a_range_of_time_may_have_distant_bounds(text: str, bound_ns: int | None) -> None:
    assert Query({"until": [text]}).timestamp_ns("until", now_ns=0) == bound_ns
