"""A swarm config (`docker config`): a file without secrets that services can mount.

Configs follow the same rules as secrets. Those rules are in task_file.py.
"""

from collections.abc import Mapping
from typing import ClassVar

from engine.aggregates.swarm import task_file
from engine.aggregates.values.swarm.cluster import ConfigID


class CreateConfig(task_file.CreateFile, frozen=True, kw_only=True):
    value: bytes


class UpdateConfig(task_file.UpdateFile, frozen=True, kw_only=True):
    value: bytes | None = None


class RemoveConfig(task_file.RemoveFile, frozen=True, kw_only=True):
    pass


class ConfigCreated(task_file.FileCreated, frozen=True, kw_only=True):
    NAME: ClassVar[str] = "config.created"
    value: bytes


class ConfigUpdated(task_file.FileUpdated, frozen=True, kw_only=True):
    NAME: ClassVar[str] = "config.updated"


class ConfigChanged(task_file.FileChanged, frozen=True, kw_only=True):
    NAME: ClassVar[str] = "config.changed"
    value: bytes


class ConfigRemoved(task_file.FileRemoved, frozen=True, kw_only=True):
    NAME: ClassVar[str] = "config.removed"


class ConfigState(task_file.FileState, frozen=True, kw_only=True):
    id: ConfigID
    former: Mapping[int, bytes] = {}
    value: bytes = b""


KIND = task_file.FileKind(
    "config",
    ConfigState,
    (CreateConfig, UpdateConfig, RemoveConfig),
    (ConfigCreated, ConfigUpdated, ConfigChanged, ConfigRemoved),
    bytes_limit=1000 * 1024,
)
DECIDER = KIND.decider
