"""The options of the drivers awslogs and splunk. Pure; checks raise ValueError with moby's words."""

import urllib.parse
from collections.abc import Mapping

from engine.lib.gocompat import regexp, strconv
from engine.lib.gocompat.regexp import Pattern
from engine.lib.gocompat.regexp_limits import PATTERNS_LENGTH_MAX, compiled

Options = Mapping[str, str]
_DATETIME, _MULTILINE, _EMF = "awslogs-datetime-format", "awslogs-multiline-pattern", "json/emf"
_DAYS = "Monday Tuesday Wednesday Thursday Friday Saturday Sunday".split()
_MONTHS = "January February March April May June July August September October November December".split()
_STRFTIME = {
    "a": "|".join(day[:3] for day in _DAYS), "A": "|".join(_DAYS), "w": "[0-6]",
    "b": "|".join(month[:3] for month in _MONTHS), "B": "|".join(_MONTHS), "m": "0[1-9]|1[0-2]",
    "d": r"0[1-9]|[12]\d|3[01]", "j": r"[0-2]\d\d|3[0-5]\d|36[0-6]", "Y": r"\d{4}", "y": r"\d\d",
    "H": r"[01]\d|2[0-3]", "I": r"0\d|1[0-2]", "p": "[AP]M", "M": r"[0-5]\d", "S": r"[0-5]\d",
    "f": r"\d{6}", "L": r"\.\d{3}", "z": r"[+-]\d{4}", "Z": "[A-Z]{1,4}T",
}  # fmt: skip


def flag(options: Options, name: str, *, default: bool = False) -> bool:
    """Return a boolean option. Raises ValueError."""
    try:
        return strconv.boolean(options[name]) if options.get(name) else default
    except ValueError as error:
        raise ValueError(f"must specify valid value for log opt '{name}': {error}") from error


def multiline_pattern(options: Options) -> Pattern | None:
    """Return the pattern that matches the first line of a multi-line log event; None if no option sets one."""
    if len(options.get(_DATETIME, "")) > PATTERNS_LENGTH_MAX:
        raise ValueError(f"log opt '{_DATETIME}' is longer than {PATTERNS_LENGTH_MAX} characters")
    dated = regexp.sub("%(.)", lambda code: f"(?:{_STRFTIME.get(code[1], '')})", options.get(_DATETIME, ""))
    text = dated or options.get(_MULTILINE)
    return compiled(text) if text else None


def check_awslogs(options: Options) -> None:
    if not options.get("awslogs-group"):
        raise ValueError("must specify a value for log opt 'awslogs-group'")
    for name in ("awslogs-create-group", "awslogs-create-stream"):
        flag(options, name)
    for name in ("awslogs-force-flush-interval-seconds", "awslogs-max-buffered-events"):
        if not regexp.fullmatch(r"0{0,9}[1-9][0-9]{0,17}", options.get(name) or "1"):
            raise ValueError(f"must specify a positive integer for log opt '{name}': {options[name]}")
    if _DATETIME in options and _MULTILINE in options:
        raise ValueError(f"you cannot configure log opt '{_DATETIME}' and '{_MULTILINE}' at the same time")
    if (kind := options.get("awslogs-format")) and kind != _EMF:
        raise ValueError(f"unsupported log format '{kind}'")
    if multiline_pattern(options) and kind:
        message = f"you cannot configure log opt '{_DATETIME}' or '{_MULTILINE}'"
        raise ValueError(f"{message} when log opt 'awslogs-format' is set to '{_EMF}'")
    if not (options.get("awslogs-credentials-endpoint") or "/").startswith("/"):
        raise ValueError("log opt 'awslogs-credentials-endpoint' must be a path that begins with /")


def check_splunk(options: Options) -> None:
    """Check the options of the log driver splunk.

    `splunk-url` and `splunk-token` may be missing, because the engine's default log options may leave it to each
    container to set them.
    """
    url = urllib.parse.urlsplit(options.get("splunk-url", "https://any"))
    if url.scheme not in ("http", "https") or not url.hostname or url.path.strip("/") or url.query or url.fragment:
        raise ValueError("splunk: expected format scheme://dns_name_or_ip:port for splunk-url")
    if not regexp.fullmatch(r"[!-~]+", options.get("splunk-token", "any")):
        raise ValueError("splunk: splunk-token must be ASCII text without spaces")
    for name in ("insecureskipverify", "gzip", "index-acknowledgment", "verify-connection"):
        flag(options, f"splunk-{name}")
    if not -1 <= (level := strconv.integer(options.get("splunk-gzip-level", "-1"))) <= 9:
        raise ValueError(f"not supported level '{level}' for splunk-gzip-level (supported values between -1 and 9)")
    if (kind := options.get("splunk-format", "inline")) not in ("inline", "json", "raw"):
        raise ValueError(f"unknown format specified {kind}, supported formats are inline, json and raw")
