"""A checkpoint: the saved processes of a container."""

import msgspec

from engine.aggregates.values.ids import RESTRICTED_NAME
from engine.lib.errors import Reason, Rejected

PATH_MAX = 4096


class Checkpoint(msgspec.Struct, frozen=True, kw_only=True):
    """Identifies a checkpoint, which is a saved state of a container's processes.

    `directory` is the value of `--checkpoint-dir`. If it is "", the checkpoint is in the container's own directory.
    """

    name: str
    directory: str = ""

    def path(self, container_folder: str) -> str:
        return f"{self.directory or f'{container_folder}/checkpoints'}/{self.name}"


def checked(name: str, directory: str = "") -> Checkpoint:
    """Return a checkpoint with a valid name and directory, or raise Rejected(INVALID). Source: moby checkpoint.go."""
    if not RESTRICTED_NAME.fullmatch(name) or name.endswith("."):
        raise Rejected(Reason.INVALID, f'invalid checkpoint ID "{name}", only [a-zA-Z0-9][a-zA-Z0-9_.-] are allowed')
    if directory and (not directory.startswith("/") or "\0" in directory or len(directory) > PATH_MAX):
        raise Rejected(Reason.INVALID, "the checkpoint directory must be an absolute path")
    return Checkpoint(name=name, directory=directory.rstrip("/") or directory)
