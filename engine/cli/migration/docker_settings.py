"""Compares the settings of the running dockerd with Ishmael's: its flags, its file, and its version's defaults.

Sentences have no secrets, and no values of unknown settings, which may be secret.
"""

import argparse
import dataclasses
import os
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import msgspec

from engine.aggregates.container.log_options import split_secrets
from engine.cli.migration import settings
from engine.cli.migration.docker_root import Document
from engine.config import options
from engine.config.option_table import OPTIONS
from engine.config.options import HIDDEN

_DEFAULT_FILE = "/etc/docker/daemon.json"
_ONLY_FOR_DOCKERD = ("containerd", "data-root", "exec-root", "pidfile", "storage-driver")
_USUAL_HOSTS = frozenset({"fd://", "unix://", "unix:///run/docker.sock", "unix:///var/run/docker.sock"})
_PROXIES = {"HttpProxy": "http-proxy", "HttpsProxy": "https-proxy", "NoProxy": "no-proxy"}
_IP6TABLES_SINCE = 27
_NO_DIRECT_ROUTING_SINCE = 28


@dataclasses.dataclass(frozen=True)
class DockerSettings:
    """What the administrator has set for dockerd.

    Attributes:
        values: See `options.given`.
        origins: For each key, the flag or the file that sets it.
        problems: Sentences about what could not be read.
    """

    values: Mapping[str, Any]
    origins: Mapping[str, str]
    problems: Sequence[str]

    @classmethod
    def of_process(cls, process: Path) -> DockerSettings:
        """Read the command line of a folder such as /proc/7, and the file that it names. Raises OSError."""
        program, *words = os.fsdecode((process / "cmdline").read_bytes()).rstrip("\0").split("\0")
        parser = argparse.ArgumentParser(
            add_help=False, allow_abbrev=False, exit_on_error=False, parents=[options.engine_options()]
        )
        arguments = argparse.Namespace(config_file=_DEFAULT_FILE)
        problems = []
        if not Path(program).name.startswith("dockerd"):
            problems.append(f"docker.service runs {program}, so you must compare dockerd's flags yourself")
            words = []
        try:
            _, unknown = parser.parse_known_args(words, arguments)
            flags = (word.partition("=")[0] for word in unknown if word.startswith("-"))
            problems += (f"{flag} of dockerd's command line is unknown to Ishmael" for flag in flags)
        except argparse.ArgumentError as error:
            problems.append(f"dockerd's flags from {error.argument_name} on cannot be read: compare them yourself")
        values = options.given(arguments, settings.read(process / "cwd" / arguments.config_file))
        origins = dict.fromkeys(values, arguments.config_file)
        origins |= {
            option.key: f"dockerd's flag --{option.flag}" for option in OPTIONS if option.flag in vars(arguments)
        }
        return cls(values, origins, problems)

    def lost(self, own: Mapping[str, object]) -> Iterator[str]:
        """Yield a sentence for each setting that is not among Ishmael's, which are from `options.given`."""
        yield from self.problems
        for key, value in self.values.items():
            is_usual_socket = key == "hosts" and _USUAL_HOSTS.issuperset(value or ())
            is_irrelevant = key in _ONLY_FOR_DOCKERD or is_usual_socket or value == {"containerd-snapshotter": True}
            if is_irrelevant or (own[key] == value if key in own else options.is_default(key, value)):
                continue
            dockers = f"{key} of {self.origins[key]} is {shown(key, value)}"
            if key in own:
                yield f"{dockers}, but Ishmael's daemon.json has {shown(key, own[key])}"
            else:
                yield f"{dockers}, and is missing in Ishmael's daemon.json"

    def lost_proxies(self, own: Mapping[str, object], docker_info: Document, own_info: Document) -> Iterator[str]:
        """Yield a sentence for each proxy that only dockerd has in its environment."""
        for field, key in _PROXIES.items():
            if docker_info.get(field) and not own_info.get(field) and key not in {*own, *self.values}:
                yield f"{key} of dockerd's environment is missing in Ishmael's daemon.json"

    def changed_defaults(self, own: Mapping[str, object], version: str) -> dict[str, str]:
        """Return a sentence for each key that neither engine sets, and whose default differs in that Docker."""
        major = version.partition(".")[0]
        release = int(major) if major.isdigit() else 0
        effects = {"live-restore": "containers keep running when the engine stops"}
        if release < _IP6TABLES_SINCE:
            effects["ip6tables"] = (
                "on a network with IPv6, a published port is open over IPv6 too, even if ufw blocks it. Set it to "
                "false or true in Ishmael's daemon.json"
            )
        if release < _NO_DIRECT_ROUTING_SINCE:
            effects["allow-direct-routing"] = "other hosts cannot reach a container at its own address"
        return {
            key: f"{key} has another default than in Docker {version}: {effect}"
            for key, effect in effects.items()
            if key not in own and key not in self.values
        }


def shown(key: str, value: object) -> str:
    """Return a value of `options.given` for a message."""
    if not any(option.key == key for option in OPTIONS):
        return "set"
    if key == "log-opts" and isinstance(value, dict):
        public, secret = split_secrets({name: str(inner) for name, inner in value.items()})
        value = public | dict.fromkeys(secret, HIDDEN)
    return options.redacted(msgspec.json.decode(msgspec.json.encode(value)))  # As in the file: a tuple is a list.
