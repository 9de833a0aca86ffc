"""What log drivers add to a container's output: the tag, and labels and environment variables.

Pure. Environment variables may be secret; a user publishes some of them to the log driver with the `env` options. The
results of this module go to the log driver, never into an event. Source: moby daemon/logger/loginfo.go,
loggerutils/log_tag.go, templates.
"""

import json
from collections.abc import Callable, Mapping
from itertools import pairwise
from typing import Any

import msgspec

from engine.lib.gocompat.regexp_limits import SearchBudget, compiled
from engine.lib.gocompat.template_functions import TEXT_LENGTH_MAX, joined
from engine.lib.gocompat.templates import Template, TemplateError

DEFAULT_TAG = "{{.ID}}"
SHORT = 12
FILE_ATTRIBUTES_BYTES_MAX = 128 << 10
"""The most bytes of attributes in one log entry.

Each reader of a log holds at least one entry, and `local` cannot read an entry of more than a megabyte.
"""


class LogSubject(msgspec.Struct, frozen=True, kw_only=True):
    """The facts about a container that log drivers use, for example in the template of the `tag` option.

    `created_at` is in RFC 3339. `hostname` is the name of the host, not of the container.
    """

    config: Mapping[str, str]
    container_id: str
    name: str
    path: str = ""
    args: tuple[str, ...] = ()
    image_id: str = ""
    image_name: str = ""
    created_at: str = ""
    env: tuple[str, ...] = ()
    labels: Mapping[str, str] = {}
    hostname: str = ""
    log_path: str = ""

    @property
    def command(self) -> str:
        return " ".join((self.path, *self.args))


def attributes(subject: LogSubject, key: Callable[[str], str] = str) -> dict[str, str]:
    """Return the labels and variables that the options `labels`, `labels-regex`, `env` and `env-regex` select.

    Args:
        subject: The container.
        key: Converts the name of a label or variable to the form that the log driver needs.

    Raises:
        ValueError: A regular expression would take too much work to match against the names.
    """
    variables = dict(text.split("=", 1) for text in subject.env if "=" in text)
    selected: dict[str, str] = {}
    for kind, values in (("labels", subject.labels), ("env", variables)):
        names = [name for name in subject.config.get(kind, "").split(",") if name in values]
        pattern = subject.config.get(f"{kind}-regex", "")
        if pattern:
            expression = compiled(pattern)
            budget = SearchBudget()
            names += [name for name in values if budget.matches(expression, name)]
        selected |= {key(name): values[name] for name in names}
    return selected


def tag(subject: LogSubject, default: str = DEFAULT_TAG) -> str:
    """Return the tag for a container's log messages, by rendering the Go template in the log option `tag`.

    Without that option, the template `default` is used. Raises TemplateError with the same message as Go.
    """
    text = subject.config.get("tag", "") or default
    return Template("log-tag", text, FUNCTIONS, type_name="*logger.Info").execute(_fields(subject))


def file_attributes(subject: LogSubject) -> dict[str, str]:
    """Return the extra fields that are stored with every entry in a container's log file.

    They are the labels and environment variables that the log options select, and the tag if the option `tag` is set.

    Raises:
        ValueError: An option is invalid, or the tag and the attributes together exceed `FILE_ATTRIBUTES_BYTES_MAX`.
    """
    selected = attributes(subject)
    tag_text = tag(subject, "") if subject.config.get("tag") else ""
    if tag_text:
        selected["tag"] = tag_text
    if len(json.dumps(selected)) > FILE_ATTRIBUTES_BYTES_MAX:
        raise ValueError(f"the tag and the attributes of a log entry exceed {FILE_ATTRIBUTES_BYTES_MAX >> 10} KiB")
    return dict(sorted(selected.items()))


def _fields(subject: LogSubject) -> dict[str, Any]:
    image = subject.image_id.rpartition(":")[2]
    return {
        "ID": subject.container_id[:SHORT],
        "FullID": subject.container_id,
        "Name": subject.name,
        "Command": subject.command,
        "ImageID": image[:SHORT],
        "ImageFullID": subject.image_id,
        "ImageName": subject.image_name,
        "Hostname": subject.hostname,
        "ExtraAttributes": lambda modify=None: attributes(subject),
        "Config": dict(subject.config),
        "ContainerID": subject.container_id,
        "ContainerName": f"/{subject.name}",
        "ContainerEntrypoint": subject.path,
        "ContainerArgs": list(subject.args),
        "ContainerImageID": subject.image_id,
        "ContainerImageName": subject.image_name,
        "ContainerCreated": subject.created_at,
        "ContainerEnv": list(subject.env),
        "ContainerLabels": dict(subject.labels),
        "LogPath": subject.log_path,
        "DaemonName": "docker",
    }


def _pad(text: str, before: int, after: int) -> str:
    if max(before, after) > TEXT_LENGTH_MAX:
        raise ValueError("the result is too long")
    return " " * before + text + " " * after if text else text


def _title(text: str) -> str:
    """Capitalise the first letter of each word, as Go's strings.Title."""
    return "".join(
        letter if before.isalnum() or before == "_" else letter.upper() for before, letter in pairwise(f" {text}")
    )


def _index(container: Any, key: Any) -> Any:
    return container.get(key, "") if isinstance(container, Mapping) else container[key]


FUNCTIONS: Mapping[str, Callable[..., Any]] = {
    "json": lambda value: json.dumps(value, ensure_ascii=False, separators=(",", ":"), sort_keys=True),
    "split": lambda text, separator: text.split(separator),
    "join": lambda items, separator: joined(items, separator),
    "title": _title,
    "lower": lambda text: text.lower(),
    "upper": lambda text: text.upper(),
    "pad": _pad,
    "truncate": lambda text, length: text[:length],
    "index": _index,
}

__all__ = ["FUNCTIONS", "LogSubject", "TemplateError", "attributes", "file_attributes", "tag"]
