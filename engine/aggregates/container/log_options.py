"""The table of log drivers and the options that each takes, with moby's error messages.

Only Docker's own drivers are listed here. Any other driver defines its own `LogDriver`
(drivers/linux/logging/table.py). Source: moby daemon/logger/*/, ValidateLogOpt and the checks in the drivers'
constructors. This engine runs the constructors' checks when a container is created, so that they cannot fail a start.
"""

from collections.abc import Callable, Mapping

import msgspec

from engine.aggregates.values.container.config import LogConfig
from engine.aggregates.values.logging.servers import (
    SYSLOG_FORMATS,
    facility,
    fluentd_server,
    gelf_server,
    syslog_server,
)
from engine.aggregates.values.logging.services import check_awslogs, check_splunk
from engine.lib.errors import Reason, Rejected
from engine.lib.gocompat import regexp, strconv
from engine.lib.gocompat.duration import parse_duration
from engine.lib.gocompat.regexp_limits import compiled
from engine.lib.gocompat.text import quoted
from engine.lib.gocompat.units import binary_bytes, decimal_bytes

Options = Mapping[str, str]

COMMON = frozenset({"labels", "labels-regex", "env", "env-regex", "tag"})
BUILT_IN = frozenset("mode max-buffer-size cache-disabled cache-max-size cache-max-file cache-compress".split())
"""Options that every driver accepts; the engine handles them."""
MODES = frozenset({"", "blocking", "non-blocking"})


def _accept(options: Options) -> None:
    """Accept any options: the check of a log driver that has no rules for their values."""


class LogDriver(msgspec.Struct, frozen=True, kw_only=True):
    """The description of a log driver: which options it takes, and how their values are checked.

    Attributes:
        options: The names of its options, in addition to COMMON and BUILT_IN.
        check: Raises ValueError for invalid values.
        unknown: The error message for an unknown option, with `{name}` in it.
    """

    name: str
    options: frozenset[str] = frozenset()
    check: Callable[[Options], None] = _accept
    unknown: str = "unknown log opt '{name}'"


def check_log_options(log: LogConfig, drivers: Mapping[str, LogDriver] | None = None) -> None:
    """Check a container's log configuration.

    Args:
        log: The driver and its options.
        drivers: The available drivers by name. By default, Docker's own.

    Raises:
        Rejected: INVALID for an unknown driver, option or value.
    """
    if log.type == "none":
        return  # moby does not check the options of `none`
    options = log.config or {}
    try:
        _check_built_in(options)
        driver = (DRIVERS if drivers is None else drivers).get(log.type)
        if driver is None:
            raise ValueError(f"logger: no log driver named '{log.type}' is registered")  # noqa: TRY301 - one translation
        for name in options:
            if name not in driver.options | COMMON | BUILT_IN:
                raise ValueError(driver.unknown.format(name=name))  # noqa: TRY301
        for name in ("labels-regex", "env-regex"):
            if options.get(name):
                compiled(options[name])
        driver.check(options)
    except ValueError as error:
        raise Rejected(Reason.INVALID, str(error)) from error


def reads_from_cache(log: LogConfig) -> bool:
    """Return whether `docker logs` reads from a local copy of the container's output.

    The engine keeps such a copy for log drivers such as `syslog`, unless the option `cache-disabled` is set. The
    drivers `json-file`, `local` and `none` have no copy.
    """
    if log.type in ("none", "json-file", "local"):
        return False
    return not strconv.boolean((log.config or {}).get("cache-disabled") or "false")


def with_daemon_defaults(log: LogConfig, default: LogConfig) -> LogConfig:
    """Return a container's log configuration, completed with the defaults from the daemon's configuration.

    A container that names no driver gets the default driver. The default options apply only if the container uses that
    driver. The `cache-...` options are an exception: they apply to every driver.
    """
    driver = log.type or default.type
    options = log.config or {}
    inherited = default.config or {}
    if driver != default.type:
        inherited = {name: value for name, value in inherited.items() if name.startswith("cache-")}
    return LogConfig(type=driver, config={**inherited, **options})


def _check_built_in(options: Options) -> None:
    if options.get("mode", "") not in MODES:
        raise ValueError(f"logger: logging mode not supported: {options['mode']}")
    if "max-buffer-size" in options:
        if options.get("mode") != "non-blocking":
            raise ValueError("logger: max-buffer-size option is only supported with 'mode=non-blocking'")
        _parse_option("error parsing option max-buffer-size", binary_bytes, options["max-buffer-size"])
    if options.get("cache-disabled"):
        try:
            strconv.boolean(options["cache-disabled"])
        except ValueError as error:
            raise ValueError(f"invalid value for option cache-disabled: {options['cache-disabled']}") from error
    _check_local({name.removeprefix("cache-"): value for name, value in options.items() if name.startswith("cache-")})


def _check_json_file(options: Options) -> None:
    limited = options.get("max-size", "-1") != "-1"
    if limited and decimal_bytes(options["max-size"]) <= 0:
        raise ValueError("max-size must be a positive number")
    files = strconv.integer(options.get("max-file", "1"))
    if files < 1:
        raise ValueError("max-file cannot be less than 1")
    if strconv.boolean(options.get("compress", "false")) and (files == 1 or not limited):
        raise ValueError("compress cannot be true when max-file is less than 2 or max-size is not set")


def _check_local(options: Options) -> None:
    if "max-size" in options:
        _parse_option(f"invalid value for max-size: {options['max-size']}", decimal_bytes, options["max-size"])
    files = 5
    if "max-file" in options:
        files = _parse_option(
            f"invalid value for max-file: {options['max-file']}", strconv.integer, options["max-file"]
        )
    if files < 0:
        raise ValueError("max-file must not be negative")
    compress = _parse_option("invalid boolean value for compress", strconv.boolean, options.get("compress", "true"))
    if compress and files <= 1:
        raise ValueError("compression cannot be enabled when max file count is 1")


def _check_syslog(options: Options) -> None:
    syslog_server(options.get("syslog-address", ""))
    facility(options.get("syslog-facility", ""))
    if options.get("syslog-format", "") not in SYSLOG_FORMATS:
        raise ValueError("Invalid syslog format")


def _check_gelf(options: Options) -> None:
    network = gelf_server(options.get("gelf-address", "")).network
    for name, value in options.items():
        if name in ("gelf-compression-level", "gelf-compression-type"):
            if network != "udp":
                raise ValueError("compression is only supported on UDP")
            level = name.endswith("level")
            if not (regexp.fullmatch(r"-1|\d", value) if level else value in ("gzip", "zlib", "none")):
                raise ValueError(f'unknown value {quoted(value)} for log opt "{name}" for gelf log driver')
        elif name in ("gelf-tcp-max-reconnect", "gelf-tcp-reconnect-delay"):
            if network != "tcp":
                raise ValueError(f'"{name}" is only valid for TCP')
            if not value.isdecimal():
                raise ValueError(f'"{name}" must be a positive integer')


def _check_fluentd(options: Options) -> None:
    fluentd_server(options.get("fluentd-address", ""))
    if options.get("fluentd-buffer-limit"):
        binary_bytes(options["fluentd-buffer-limit"])
    if options.get("fluentd-retry-wait"):
        parse_duration(options["fluentd-retry-wait"])
    retries = options.get("fluentd-max-retries")
    if retries:
        if not retries.isdecimal():
            raise ValueError(f"strconv.ParseUint: parsing {quoted(retries)}: invalid syntax")
        if int(retries) >= 1 << 31:
            raise ValueError("invalid fluentd-max-retries: value out of range")
    for name in ("fluentd-async", "fluentd-sub-second-precision", "fluentd-request-ack"):
        if options.get(name):
            strconv.boolean(options[name])
    for name in ("fluentd-write-timeout", "fluentd-read-timeout"):
        if options.get(name):
            message = f"invalid value for {name}: value must be a duration"
            if _parse_option(message, parse_duration, options[name]) < 0:
                raise ValueError(f"{message} that is non-negative")
    name = "fluentd-async-reconnect-interval"
    if options.get(name):
        interval = _parse_option(f"invalid value for {name}", parse_duration, options[name])
        if interval and not 100_000_000 <= interval <= 10_000_000_000:
            raise ValueError(f"invalid value for {name}: value ({quoted(options[name])}) must be between 100ms and 10s")


def _parse_option(prefix: str, parse: Callable[[str], int], text: str) -> int:
    """Parse a value, and add a prefix to the message of its ValueError."""
    try:
        return parse(text)
    except ValueError as error:
        raise ValueError(f"{prefix}: {error}") from error


_ROTATION = frozenset({"max-file", "max-size", "compress"})
_SYSLOG = "address facility tls-ca-cert tls-cert tls-key tls-skip-verify format"
_GELF = "address compression-level compression-type tcp-max-reconnect tcp-reconnect-delay"
_AWSLOGS = (
    "region endpoint group stream create-group create-stream datetime-format multiline-pattern credentials-endpoint"
    " force-flush-interval-seconds max-buffered-events format"
)
_SPLUNK = (
    "url token source sourcetype index capath caname insecureskipverify format verify-connection gzip gzip-level"
    " index-acknowledgment"
)
_FLUENTD = (
    "address async async-reconnect-interval buffer-limit max-retries request-ack retry-wait sub-second-precision"
    " write-timeout read-timeout"
)


def _prefixed(prefix: str, names: str) -> frozenset[str]:
    return frozenset(f"{prefix}-{name}" for name in names.split())


FLUENTD = LogDriver(
    name="fluentd",
    options=_prefixed("fluentd", _FLUENTD),
    check=_check_fluentd,
    unknown="unknown log opt '{name}' for fluentd log driver",
)
GELF = LogDriver(
    name="gelf",
    options=_prefixed("gelf", _GELF),
    check=_check_gelf,
    unknown='unknown log opt "{name}" for gelf log driver',
)
JOURNALD = LogDriver(name="journald", unknown="unknown log opt '{name}' for journald log driver")
JSON_FILE = LogDriver(
    name="json-file",
    options=_ROTATION,
    check=_check_json_file,
    unknown="unknown log opt '{name}' for json-file log driver",
)
LOCAL = LogDriver(
    name="local",
    options=_ROTATION,
    check=_check_local,
    unknown="unknown log opt '{name}' for log driver local",
)
SYSLOG = LogDriver(
    name="syslog",
    options=_prefixed("syslog", _SYSLOG),
    check=_check_syslog,
    unknown="unknown log opt '{name}' for syslog log driver",
)
AWSLOGS = LogDriver(
    name="awslogs",
    options=_prefixed("awslogs", _AWSLOGS),
    check=check_awslogs,
    unknown="unknown log opt '{name}' for awslogs log driver",
)
GCPLOGS = LogDriver(
    name="gcplogs",
    options=_prefixed("gcp", "project log-cmd meta-zone meta-name meta-id"),
    unknown='"{name}" is not a valid option for the gcplogs driver',
)
SPLUNK = LogDriver(
    name="splunk",
    options=_prefixed("splunk", _SPLUNK),
    check=check_splunk,
    unknown="unknown log opt '{name}' for splunk log driver",
)

DRIVERS: Mapping[str, LogDriver] = {
    driver.name: driver for driver in (AWSLOGS, FLUENTD, GCPLOGS, GELF, JOURNALD, JSON_FILE, LOCAL, SPLUNK, SYSLOG)
}
"""Docker's own drivers except `none`. Rules and `replay` use this table when no logs are written."""
_SECRET_OPTIONS = {"splunk-token", "awslogs-credentials-endpoint"}
PUBLIC_OPTIONS = COMMON.union(BUILT_IN, *(driver.options for driver in DRIVERS.values())) - _SECRET_OPTIONS


def split_secrets(options: Mapping[str, str]) -> tuple[dict[str, str], dict[str, str]]:
    """Split the options of a log driver into (public, secret). Only the public ones may be stored unencrypted.

    An option is secret if it is not in `PUBLIC_OPTIONS`, like the options of plugins, or if its value is a URL with
    credentials, such as `https://user:password@host`.
    """
    secret = {
        name: value for name, value in options.items() if name not in PUBLIC_OPTIONS or "@" in value.partition("://")[2]
    }
    return {name: value for name, value in options.items() if name not in secret}, secret
