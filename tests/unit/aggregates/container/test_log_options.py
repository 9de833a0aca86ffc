"""The options of each log driver, the daemon's defaults, and Docker's messages for invalid options."""

from pathlib import Path

import pytest

from engine.aggregates.container.log_options import (
    BUILT_IN,
    COMMON,
    DRIVERS,
    check_log_options,
    reads_from_cache,
    with_daemon_defaults,
)
from engine.aggregates.values.container.config import LogConfig
from engine.aggregates.values.logging.servers import LogServer, gelf_server, syslog_server
from engine.lib.errors import Reason, Rejected

REFERENCE = Path(__file__).parents[4] / "docs/guides/logs.md"
GELF = {"gelf-address": "udp://127.0.0.1:12201"}
GELF_TCP = {"gelf-address": "tcp://127.0.0.1:12201"}


@pytest.mark.parametrize(
    ("driver", "options"),
    [
        ("json-file", {}),
        ("json-file", {"max-size": "10m", "max-file": "3", "compress": "true", "mode": "non-blocking"}),
        ("json-file", {"max-size": "-1", "max-buffer-size": "4m", "mode": "non-blocking"}),
        ("json-file", {"labels": "a,b", "labels-regex": "^c", "env": "A", "env-regex": "^B", "tag": "{{.Name}}"}),
        ("local", {"max-size": "1m", "max-file": "1", "compress": "false", "cache-disabled": "true"}),
        ("none", {"anything": "moby does not look"}),
        ("syslog", {"syslog-address": "tcp+tls://log", "syslog-facility": "local3", "syslog-format": "rfc5424micro"}),
        ("syslog", {"syslog-address": "unixgram:///dev/log", "syslog-facility": "23", "syslog-tls-skip-verify": "1"}),
        ("gelf", {**GELF, "gelf-compression-type": "zlib", "gelf-compression-level": "9"}),
        ("gelf", {**GELF_TCP, "gelf-tcp-max-reconnect": "0", "gelf-tcp-reconnect-delay": "2"}),
        ("fluentd", {"fluentd-address": "tls://[::1]:24224", "fluentd-retry-wait": "1.5s", "fluentd-async": "t"}),
        ("fluentd", {"fluentd-address": "unix:///run/f.sock", "fluentd-buffer-limit": "8m"}),
        ("journald", {"tag": "x", "cache-max-size": "1m", "cache-max-file": "2", "cache-compress": "true"}),
    ],
)
def test_dockers_log_options_are_accepted(driver: str, options: dict[str, str]) -> None:
    check_log_options(LogConfig(type=driver, config=options))


@pytest.mark.parametrize(
    ("driver", "options", "message"),
    [
        ("magic", {}, "logger: no log driver named 'magic' is registered"),
        ("etwlogs", {}, "logger: no log driver named 'etwlogs' is registered"),
        ("splunk", {"splunk-url": "http://a/b"}, "splunk: expected format scheme://dns_name_or_ip:port for splunk-url"),
        ("splunk", {"splunk-token": "a\r\nb"}, "splunk: splunk-token must be ASCII text without spaces"),
        ("awslogs", {}, "must specify a value for log opt 'awslogs-group'"),
        ("awslogs", {"awslogs-group": "a", "awslogs-format": "xml"}, "unsupported log format 'xml'"),
        (
            "awslogs",
            {"awslogs-group": "a", "awslogs-max-buffered-events": "0"},
            "must specify a positive integer for log opt 'awslogs-max-buffered-events': 0",
        ),
        ("fluentd", {"fluentd-buffer-limit": "much"}, "invalid size: 'much'"),
        ("fluentd", {"fluentd-max-retries": "x"}, 'strconv.ParseUint: parsing "x": invalid syntax'),
        ("gcplogs", {"gcp-zone": "a"}, '"gcp-zone" is not a valid option for the gcplogs driver'),
        ("json-file", {"colour": "red"}, "unknown log opt 'colour' for json-file log driver"),
        ("local", {"colour": "red"}, "unknown log opt 'colour' for log driver local"),
        ("gelf", {**GELF, "colour": "red"}, 'unknown log opt "colour" for gelf log driver'),
        ("json-file", {"max-size": "ten"}, "invalid size: 'ten'"),
        ("json-file", {"max-size": "0"}, "max-size must be a positive number"),
        ("json-file", {"max-file": "0"}, "max-file cannot be less than 1"),
        ("json-file", {"max-file": "x"}, 'strconv.Atoi: parsing "x": invalid syntax'),
        (
            "json-file",
            {"compress": "true", "max-file": "2"},
            "compress cannot be true when max-file is less than 2 or max-size is not set",
        ),
        ("json-file", {"mode": "fast"}, "logger: logging mode not supported: fast"),
        (
            "json-file",
            {"max-buffer-size": "1m"},
            "logger: max-buffer-size option is only supported with 'mode=non-blocking'",
        ),
        (
            "syslog",
            {"mode": "non-blocking", "max-buffer-size": "much"},
            "error parsing option max-buffer-size: invalid size: 'much'",
        ),
        ("journald", {"cache-disabled": "perhaps"}, "invalid value for option cache-disabled: perhaps"),
        ("local", {"max-file": "1"}, "compression cannot be enabled when max file count is 1"),
        ("local", {"max-file": "-1"}, "max-file must not be negative"),
        (
            "local",
            {"compress": "x"},
            'invalid boolean value for compress: strconv.ParseBool: parsing "x": invalid syntax',
        ),
        ("syslog", {"syslog-address": "corge"}, "unsupported scheme: ''"),
        ("syslog", {"syslog-facility": "24"}, "invalid syslog facility"),
        ("syslog", {"syslog-format": "rfc1"}, "Invalid syslog format"),
        ("gelf", {}, "gelf-address is a required parameter"),
        ("gelf", {"gelf-address": "http://x:1"}, "gelf: endpoint needs to be TCP or UDP"),
        ("gelf", {"gelf-address": "udp://x"}, "gelf: please provide gelf-address as proto://host:port"),
        (
            "gelf",
            {**GELF, "gelf-compression-type": "rar"},
            'unknown value "rar" for log opt "gelf-compression-type" for gelf log driver',
        ),
        ("gelf", {**GELF_TCP, "gelf-compression-type": "gzip"}, "compression is only supported on UDP"),
        ("gelf", {**GELF, "gelf-tcp-max-reconnect": "1"}, '"gelf-tcp-max-reconnect" is only valid for TCP'),
        ("fluentd", {"fluentd-address": "udp://x"}, "invalid fluentd-address (udp://x): unsupported scheme: 'udp'"),
        ("fluentd", {"fluentd-address": "x/y"}, "invalid fluentd-address (x/y): should not contain a path element"),
        ("fluentd", {"fluentd-retry-wait": "5"}, 'time: missing unit in duration "5"'),
        (
            "fluentd",
            {"fluentd-async-reconnect-interval": "11s"},
            'invalid value for fluentd-async-reconnect-interval: value ("11s") must be between 100ms and 10s',
        ),
        ("fluentd", {"fluentd-max-retries": "4294967295"}, "invalid fluentd-max-retries: value out of range"),
    ],
)
def test_log_options_are_refused_with_dockers_message(driver: str, options: dict[str, str], message: str) -> None:
    with pytest.raises(Rejected) as caught:
        check_log_options(LogConfig(type=driver, config=options))
    assert (caught.value.reason, caught.value.message) == (Reason.INVALID, message)


def test_a_bad_pattern_is_refused() -> None:
    with pytest.raises(Rejected, match="error parsing regexp"):
        check_log_options(LogConfig(type="json-file", config={"env-regex": "("}))


DEFAULT = LogConfig(type="syslog", config={"tag": "d", "cache-max-size": "1m"})


@pytest.mark.parametrize(
    ("configured", "merged"),
    [
        (LogConfig(), DEFAULT),
        (LogConfig(config={"tag": "own"}), LogConfig(type="syslog", config={"tag": "own", "cache-max-size": "1m"})),
        (LogConfig(config={"env": "A"}), LogConfig(type="syslog", config={"env": "A", **(DEFAULT.config or {})})),
        (LogConfig(type="gelf", config=GELF), LogConfig(type="gelf", config={"cache-max-size": "1m", **GELF})),
    ],
)
def test_default_log_options_apply_only_to_the_default_driver_except_cache_options(
    configured: LogConfig, merged: LogConfig
) -> None:
    assert with_daemon_defaults(configured, DEFAULT) == merged


def test_a_cache_is_kept_for_drivers_that_cannot_be_read_unless_it_is_switched_off() -> None:
    assert [name for name in sorted(DRIVERS) if reads_from_cache(LogConfig(type=name))] == [
        "awslogs",
        "fluentd",
        "gcplogs",
        "gelf",
        "journald",
        "splunk",
        "syslog",
    ]
    assert not reads_from_cache(LogConfig(type="syslog", config={"cache-disabled": "true"}))


def test_the_design_page_names_every_driver_and_option() -> None:
    """A new driver or option needs a row in the page."""
    rows = {}
    for line in REFERENCE.read_text().splitlines():
        cells = [cell.strip() for cell in line.strip("|").split("|")]
        if line.startswith("| `") and len(cells) >= 2:
            rows[cells[0].strip("`")] = {word.strip("` ") for word in cells[1].split(",") if word.strip()}
    for name, driver in DRIVERS.items():
        assert rows[name] == {option.removeprefix(f"{name}-") for option in driver.options}, name
    assert rows["every driver"] == COMMON | BUILT_IN


@pytest.mark.parametrize("name", ["awslogs-create-group", "awslogs-create-stream"])
def test_a_switch_of_awslogs_must_be_a_boolean(name: str) -> None:
    with pytest.raises(Rejected, match="perhaps"):
        check_log_options(LogConfig(type="awslogs", config={"awslogs-group": "a", name: "perhaps"}))


def test_an_address_without_a_host_means_ipv4_loopback() -> None:
    expected = LogServer(network="udp", host="127.0.0.1", port=514)
    assert syslog_server("udp://:514") == gelf_server("udp://:514") == expected
