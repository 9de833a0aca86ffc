"""Parses the engine's command line, and merges its flags and daemon.json into a DaemonConfig.

option_table.py lists the options, and option_values.py converts their values. Source: moby daemon/config/config.go
(findConfigurationConflicts).
"""

import argparse
import codecs
import contextlib
import json
import os
from collections.abc import Callable, Collection, Mapping, Sequence
from pathlib import Path
from typing import Any

import msgspec

from engine.config import rootless
from engine.config.daemon import (
    DEFAULT_CONFIG_FILE,
    DEFAULT_HOST,
    ROOTLESS_ADDRESS_POOLS,
    ConfigError,
    DaemonConfig,
    split_host,
    validate,
)
from engine.config.option_table import ABSENT_FEATURES, LEGACY_KEYS, OPTIONS, Kind, Option
from engine.config.option_values import READERS, boolean
from engine.config.undo import UNDO_VARIABLE, UndoConfig
from engine.lib.gocompat import regexp
from engine.lib.printable import is_secret, without_password
from engine.version import parse_min_api_version

HIDDEN = "xxxxx"
COMMANDS = """\
other commands:
  ishmaeld doctor [--repair]      compare kernel and disk with the log, and repair differences
  ishmaeld erase CONTAINER...     destroy the keys of a container's environment and exec arguments
  ishmaeld reload PID             have the engine read its configuration again, and fail if it is invalid
  ishmaeld dry-run                say whether this version can take over the log and the containers
  ishmaeld finish-upgrade         restart all containers under the supervisor of this version
  ishmaeld migrate [--dry-run]    take the place of a running Docker, with all its containers
  ishmaeld migrate-back           go back to Docker, with the volumes that have changed
  ishmaeld import-docker [ROOT]   copy images, volumes, networks and containers of a stopped Docker
  ishmaeld check-import [ROOT]    say whether Docker's data root can be deleted without a loss
  ishmaeld restore BACKUP         replace the log by a copy from `replay backup`
  ishmaeld restore-swarm BACKUP   make this node the only manager of the swarm in a backup
  ishmaeld teardown               stop all containers and remove their networks; the data stays
  docker why CONTAINER            why did it stop, and who stopped it?

each command has its own --help"""
SYSTEMD_HOST = "fd://"
PLAIN_PORT = 2375
TLS_PORT = 2376
_WITHOUT_PORT = regexp.compile(r"tcp://([\w.-]*|\[[\w:.]*\])")


def parser() -> argparse.ArgumentParser:
    """Return the parser of the engine's own command line.

    Flags that were not given are missing in its result, so that `merge` can distinguish them from defaults.
    """
    return argparse.ArgumentParser(
        prog="ishmaeld",
        usage="ishmaeld [OPTION]...",
        allow_abbrev=False,
        description="Run the engine. It takes dockerd's options, and the same keys in daemon.json.",
        epilog=COMMANDS,
        formatter_class=argparse.RawDescriptionHelpFormatter,
        parents=[engine_options()],
    )


def engine_options(listed: Collection[str] | None = None) -> argparse.ArgumentParser:
    """Return a parent parser with the engine's options.

    Args:
        listed: The flags, without dashes, that a subcommand's `--help` lists after its own options. None for all that
            are implemented.
    """
    parent = argparse.ArgumentParser(add_help=False)
    group = parent if listed is None else parent.add_argument_group("options of the engine")

    def add(*names: str, about: str, **settings: Any) -> None:
        is_listed = listed is None or names[-1].removeprefix("--") in listed
        settings.setdefault("default", argparse.SUPPRESS)
        group.add_argument(*names, help=about if is_listed else argparse.SUPPRESS, **settings)

    add("--config-file", default=DEFAULT_CONFIG_FILE, about="daemon.json")
    add("--validate", action="store_true", default=False, about="check the configuration and exit")
    add("-v", "--version", action="store_true", default=False, about="print the version and exit")
    for option in OPTIONS:
        if not option.flag:
            continue
        names = [f"-{option.short}"] if option.short else []
        names.append(f"--{option.flag}")
        help_text = option.help if option.implemented else argparse.SUPPRESS
        if option.kind is Kind.BOOLEAN:
            add(*names, dest=option.flag, nargs="?", const=True, type=boolean, metavar="BOOL", about=help_text)
        elif option.kind in (Kind.TEXT, Kind.NUMBER, Kind.SIZE):
            add(*names, dest=option.flag, metavar=option.kind.name, about=help_text)
        else:
            add(*names, dest=option.flag, action="append", metavar=option.kind.name, about=help_text)
    return parent


def load(arguments: argparse.Namespace) -> DaemonConfig:
    """Merge flags and file. The file at the default path may be missing.

    Raises:
        ConfigError: The file cannot be read, or the configuration is invalid.
    """
    return with_text(arguments, _read_file(arguments))


def with_text(arguments: argparse.Namespace, text: str) -> DaemonConfig:
    """Like `load`, with this text in place of the file."""
    try:
        return msgspec.structs.replace(merge(_flags(arguments), text), config_file=str(_path(arguments).absolute()))
    except ConfigError as error:
        if text:
            path = _path(arguments)
            raise ConfigError(f"unable to configure the daemon with file {path}: {error}") from error
        raise


def names_an_engine(arguments: argparse.Namespace) -> bool:
    """Return whether the command line has any option of the engine."""
    return bool(_flags(arguments)) or arguments.config_file != DEFAULT_CONFIG_FILE


def _flags(arguments: argparse.Namespace) -> dict[str, object]:
    return {name: value for name, value in vars(arguments).items() if name in _BY_FLAG}


def given(arguments: argparse.Namespace, document: Mapping[str, object]) -> dict[str, object]:
    """Return what a command line and a daemon.json set, by key. Equal settings get equal values in either notation.

    Nothing is validated: unknown keys and invalid values are returned as they are.
    """
    sources = _parse_file(json.dumps(document))
    sources |= {_BY_FLAG[flag].key: value for flag, value in _flags(arguments).items()}
    values = dict(sources)
    for key in sources.keys() & _BY_KEY.keys():
        with contextlib.suppress(ValueError, TypeError, KeyError, msgspec.ValidationError):
            values[key] = READERS[_BY_KEY[key].kind](sources[key])
    return values


def is_default(key: str, value: object) -> bool:
    """Return whether the engine behaves as a value of `given` says if the key is not set."""
    option = _BY_KEY.get(key)
    if option is None:
        return False
    return getattr(DaemonConfig(), option.field) == value if option.implemented else option.accepts(value)


def rereader(arguments: argparse.Namespace) -> Callable[[], DaemonConfig]:
    """Return the function that reads the configuration again.

    That function raises ConfigError for a file that has become empty or is gone: this is usually an unfinished write,
    and it would remove all authorization rules.
    """
    had_text = bool(_read_file(arguments).strip())

    def reread() -> DaemonConfig:
        nonlocal had_text
        text = _read_file(arguments)
        has_text = bool(text.strip())
        if had_text and not has_text:
            raise ConfigError(f"{_path(arguments)} is empty or missing; to remove all settings, write {{}} to it")
        had_text = has_text
        return with_text(arguments, text)

    return reread


def _path(arguments: argparse.Namespace) -> Path:
    use_users_file = arguments.config_file == DEFAULT_CONFIG_FILE and getattr(arguments, "rootless", False)
    return Path(rootless.config_file() if use_users_file else arguments.config_file)


def _read_file(arguments: argparse.Namespace) -> str:
    """Return the text of daemon.json; "" if there is none at the default path. Raises ConfigError."""
    path = _path(arguments)
    try:
        data = path.read_bytes()
        return data.decode("utf-16" if data.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)) else "utf-8-sig")
    except FileNotFoundError as error:
        if arguments.config_file != DEFAULT_CONFIG_FILE:
            raise ConfigError(f"unable to configure the daemon with file {path}: {error.strerror}") from error
        return ""
    except (OSError, UnicodeDecodeError) as error:
        raise ConfigError(f"unable to configure the daemon with file {path}: {error}") from error


def notes(arguments: argparse.Namespace) -> list[str]:
    """Return one line for each given option that is accepted but has no effect. Raises ConfigError."""
    return notes_of(_flags(arguments), _read_file(arguments))


def notes_of(flags: Mapping[str, object], text: str) -> list[str]:
    """Like `notes`, for flags by name and the text of a daemon.json."""
    from_file = _parse_file(text)
    return [
        f"the option {option.name} has no effect: {option.why}"
        for option in OPTIONS
        if not option.implemented and (option.flag in flags or from_file.get(option.key) is not None)
    ]


def merge(flags: Mapping[str, object], text: str) -> DaemonConfig:
    """Merge flags and file. A key in both is an error, except `runtimes`, and `hosts` beside `-H fd://`.

    Args:
        flags: The values of the command line, by flag name.
        text: The content of daemon.json.

    Raises:
        ConfigError: With all errors in one message.
    """
    from_file = _parse_file(text)
    if flags.get("host") == [SYSTEMD_HOST] and isinstance(hosts := from_file.get("hosts"), list):
        # The engine's own unit has this flag, so the administrator has not chosen it.
        flags = {**flags, "host": [SYSTEMD_HOST, *hosts]}
        del from_file["hosts"]
    errors: list[str] = []
    unknown = sorted(key for key in from_file if key not in _BY_KEY)
    if unknown:
        errors.append(f"the following directives don't match any configuration option: {', '.join(unknown)}")
    conflicts = [
        f"{option.key}: (from flag: {redacted(flags[option.flag])}, from file: {redacted(from_file[option.key])})"
        for option in OPTIONS
        if option.flag in flags and option.key in from_file and option.kind is not Kind.RUNTIMES
    ]
    if conflicts:
        listing = ", ".join(conflicts)
        errors.append(f"the following directives are specified both as a flag and in the configuration file: {listing}")
    fields: dict[str, Any] = {}
    for option in OPTIONS:
        for source in (from_file.get(option.key), flags.get(option.flag)):
            if source is not None:
                try:
                    _set(fields, option, source)
                except ConfigError as error:
                    errors.append(str(error))
    if fields.get("rootless"):
        fields = rootless.defaults() | {"default_address_pools": ROOTLESS_ADDRESS_POOLS} | fields
    if os.environ.get(UNDO_VARIABLE) == "0":
        fields.setdefault("undo", UndoConfig(enabled=False))
    _complete_tls(fields)
    if fields.get("features", {}).get("cdi") is False:
        fields["cdi_spec_dirs"] = ()
    try:
        fields["hosts"] = _hosts(fields.get("hosts", ()), TLS_PORT if fields.get("tls") else PLAIN_PORT)
    except ConfigError as error:
        errors.append(str(error))
    if errors:
        raise ConfigError("; ".join(errors))
    config = validate(DaemonConfig(**fields))
    try:
        parse_min_api_version(config.min_api_version)
    except ValueError as error:
        raise ConfigError(f"invalid min-api-version: {error}") from error
    return config


def _parse_file(text: str) -> dict[str, object]:
    """Return the keys of a daemon.json under their current names. Raises ConfigError."""
    from_file = flatten(_parse(text))
    for old, new in LEGACY_KEYS.items():
        if old in from_file and new in from_file:
            raise ConfigError(f"{old} and {new} must not both be specified in the config file")
        if old in from_file:
            value = from_file.pop(old)
            from_file[new] = [value] if _BY_KEY[new].kind is Kind.LIST else value
    return from_file


def flatten(document: Mapping[str, object]) -> dict[str, object]:
    """dockerd reads `{"proxies": {"http-proxy": ...}}` as if the inner keys were at the top level."""
    flat: dict[str, object] = {}
    for key, value in document.items():
        if isinstance(value, dict) and key not in _BY_KEY and key not in LEGACY_KEYS:
            flat.update(value)
        else:
            flat[key] = value
    return flat


def _parse(text: str) -> dict[str, object]:
    if not text.strip():
        return {}
    try:
        document = json.loads(text)
    except json.JSONDecodeError as error:
        raise ConfigError(str(error)) from error
    if not isinstance(document, dict):
        raise ConfigError("the configuration is not a JSON object")
    return document


def _set(fields: dict[str, Any], option: Option, source: object) -> None:
    try:
        value = READERS[option.kind](source)
    except (ValueError, TypeError, KeyError, msgspec.ValidationError) as error:
        reason = without_password(str(error))
        text = HIDDEN if option.kind is Kind.WEBHOOKS else redacted(source)
        raise ConfigError(f'invalid value "{text}" for {option.name}: {reason}') from error
    if option.kind is Kind.FEATURES and any(value.get(name) for name in ABSENT_FEATURES):
        absent = f"{' and '.join(ABSENT_FEATURES)} are not implemented"
        raise ConfigError(f"the option {option.name} is not implemented by this engine: {absent}")
    if not option.implemented:
        if not option.accepts(value):
            raise ConfigError(f"the option {option.name} is not implemented by this engine: {option.otherwise}")
        return
    if option.flag == "exec-opt":
        value = _cgroup_driver(value)
    if option.kind is Kind.RUNTIMES:
        value = {**fields.get(option.field, {}), **value}
    if option.flag == "storage-driver" and value == "overlayfs":
        value = "overlay2"  # containerd's name for the same file system, which Docker 29 uses
    if option.flag == "cdi-spec-dir":
        value = tuple(filter(None, value))
    if option.flag == "label":
        value = tuple(dict.fromkeys(value))
    if option.flag == "seccomp-profile":
        value = value or "builtin"
    fields[option.field] = value


def _complete_tls(fields: dict[str, Any]) -> None:
    """As in dockerd, either value of tlsverify turns TLS on, and TLS verifies clients unless tlsverify is false."""
    if "tlsverify" in fields or fields.get("tls"):
        fields.update(tls=True, tlsverify=fields.get("tlsverify", True))
        if fields["tlsverify"] and not fields.get("hosts"):
            fields["hosts"] = ("tcp://localhost",)  # where `docker --tlsverify` connects
        folder = os.environ.get("DOCKER_CERT_PATH") or os.path.expanduser("~/.docker")
        for name, file in (("tlscacert", "ca.pem"), ("tlscert", "cert.pem"), ("tlskey", "key.pem")):
            fields[name] = os.path.abspath(fields.get(name) or f"{folder}/{file}")


def _hosts(hosts: Sequence[str], default_port: int) -> tuple[str, ...]:
    """Remove duplicates, also those with different spellings. An empty list becomes the default.

    Source: moby daemon/command/daemon.go (normalizeHosts).
    """
    hosts = [f"{host}:{default_port}" if _WITHOUT_PORT.fullmatch(host) else host for host in hosts]
    by_address = {split_host(host): host for host in reversed(hosts) if host.strip()}
    return tuple(reversed(by_address.values())) or (DEFAULT_HOST,)


def _cgroup_driver(options: Sequence[str]) -> str:
    driver = ""
    for text in options:
        key, _, value = (part.strip() for part in text.partition("="))
        if not key or not value:
            raise ConfigError(f"invalid exec-opt ({text}): must be formatted 'opt=value'")
        if key.lower() != "native.cgroupdriver":
            raise ConfigError(f"invalid exec-opt ({text}): unknown option: '{key}'")
        if value not in ("cgroupfs", "systemd"):
            raise ConfigError(f"native.cgroupdriver option {value} not supported")
        driver = value
    return driver


def redacted(value: object) -> str:
    """Format a value for a message: without passwords in URLs, and without the secrets of log servers."""
    if isinstance(value, dict):
        value = {key: HIDDEN if is_secret(str(key)) else inner for key, inner in value.items()}
    elif isinstance(value, list):
        value = [_redacted_pair(inner) if isinstance(inner, str) else inner for inner in value]
    return without_password(json.dumps(value) if isinstance(value, dict | list | bool) else str(value))


def _redacted_pair(text: str) -> str:
    key, separator, _ = text.partition("=")
    return f"{key}={HIDDEN}" if separator and is_secret(key) else text


_BY_FLAG = {option.flag: option for option in OPTIONS if option.flag}
_BY_KEY = {option.key: option for option in OPTIONS}
