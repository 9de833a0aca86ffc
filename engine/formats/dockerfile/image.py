"""The configuration of an image while instructions change it."""

import copy
from collections.abc import Collection, Mapping
from datetime import UTC, datetime
from typing import Any

import msgspec

from engine.aggregates.values.container.config import HealthConfig
from engine.aggregates.values.image.manifest import HistoryEntry, ImageConfig, parse_image_config
from engine.formats.llb.operations import Platform
from engine.lib.gocompat.json_fields import omit_empty

COMMENT = "buildkit.dockerfile.v0"
PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
_SETTINGS = {
    "cmd": "command",
    "entrypoint": "entrypoint",
    "env": "environment",
    "expose": "ports",
    "healthcheck": "health",
    "label": "labels",
    "onbuild": "triggers",
    "shell": "shell",
    "stopsignal": "stop_signal",
    "user": "user",
    "volume": "volumes",
    "workdir": "directory",
}
"""The attribute of `ImageDraft` for each value of `FROM --reset`."""


class ImageDraft:
    """The mutable configuration of one stage's image. The next stage uses a `copy`."""

    def __init__(self, platform: Platform) -> None:
        self.platform = platform
        self.author = ""
        self.user = ""
        self.ports: dict[str, None] = {}
        self.environment: dict[str, str | None] = {}
        self.entrypoint: tuple[str, ...] | None = None
        self.command: tuple[str, ...] | None = None
        self.volumes: dict[str, None] = {}
        self.directory = ""
        self.labels: dict[str, str] | None = None
        self.stop_signal = ""
        self.args_escaped = False
        self.health: HealthConfig | None = None
        self.triggers: tuple[str, ...] = ()
        self.shell: tuple[str, ...] = ()
        self.history: list[HistoryEntry] = []
        self.diff_ids: tuple[str, ...] = ()

    @classmethod
    def empty(cls, platform: Platform) -> ImageDraft:
        """Return the image of `FROM scratch`."""
        draft = cls(platform)
        draft.directory = "/"
        if platform.os != "windows":
            draft.environment["PATH"] = PATH
        return draft

    @classmethod
    def parse(cls, blob: bytes) -> ImageDraft:
        """Read a configuration blob. Raises Rejected."""
        image: ImageConfig = parse_image_config(blob)
        config = image.config
        draft = cls(
            Platform(os=image.os, architecture=image.architecture, variant=image.variant, os_version=image.os_version)
        )
        draft.author = image.author
        draft.user = config.user
        draft.ports = dict.fromkeys(config.exposed_ports or ())
        for entry in config.env or ():
            name, equals, value = entry.partition("=")
            draft.environment[name] = value if equals else None
        draft.entrypoint = config.entrypoint
        draft.command = config.cmd
        draft.volumes = dict.fromkeys(config.volumes or ())
        draft.directory = config.working_dir
        draft.labels = dict(config.labels) if config.labels is not None else None
        draft.stop_signal = config.stop_signal
        draft.args_escaped = config.args_escaped
        draft.health = config.healthcheck
        draft.triggers = config.on_build or ()
        draft.shell = config.shell or ()
        draft.history = list(image.history)
        draft.diff_ids = image.diff_ids
        return draft

    @property
    def is_scratch(self) -> bool:
        """Whether the image is an empty tree: it has no layers, and its history mentions none."""
        return not self.diff_ids and all(step.empty_layer for step in self.history)

    def copy(self) -> ImageDraft:
        """Return a separate image without the triggers, which apply only once."""
        other = copy.copy(self)
        other.ports = dict(self.ports)
        other.environment = dict(self.environment)
        other.volumes = dict(self.volumes)
        other.labels = dict(self.labels) if self.labels is not None else None
        other.history = list(self.history)
        other.triggers = ()
        return other

    def reset(self, keys: Collection[str]) -> None:
        """Clear the settings that `FROM --reset` names."""
        blank = ImageDraft(self.platform)
        for key in keys:
            setattr(self, _SETTINGS[key], getattr(blank, _SETTINGS[key]))
        if keys and not self.command and not self.entrypoint:
            self.args_escaped = False

    def record(self, created_by: str, epoch_s: int | None, has_layer: bool = False) -> None:
        """Add a step to the history."""
        created = "" if epoch_s is None else datetime.fromtimestamp(epoch_s, UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
        self.history.append(
            HistoryEntry(created=created, created_by=created_by, comment=COMMENT, empty_layer=not has_layer)
        )

    def render(self) -> bytes:
        """Return the configuration as JSON, with the layers of the base image in `rootfs.diff_ids`."""
        platform = self.platform
        document = {
            "author": self.author,
            "architecture": platform.architecture,
            "os": platform.os,
            "os.version": platform.os_version,
            "os.features": platform.os_features,
            "variant": platform.variant,
            "config": omit_empty(**self._config()),
            "rootfs": {"type": "layers", "diff_ids": self.diff_ids},
            "history": self.history,
        }
        required = ("architecture", "os", "config", "rootfs")
        return msgspec.json.encode({name: value for name, value in document.items() if value or name in required})

    def _config(self) -> Mapping[str, Any]:
        environment = [name if value is None else f"{name}={value}" for name, value in self.environment.items()]
        return {
            "User": self.user,
            "ExposedPorts": {port: {} for port in sorted(self.ports)},
            "Env": environment,
            "Entrypoint": self.entrypoint,
            "Cmd": self.command,
            "Volumes": {path: {} for path in sorted(self.volumes)},
            "WorkingDir": self.directory,
            "Labels": dict(sorted((self.labels or {}).items())),
            "StopSignal": self.stop_signal,
            "ArgsEscaped": self.args_escaped,
            "Healthcheck": self.health,
            "OnBuild": self.triggers,
            "Shell": self.shell,
        }
