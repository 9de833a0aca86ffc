"""The documents that `docker backup` and `docker upgrade --all` exchange with the engine."""

from typing import Annotated, Any

import msgspec

from engine.formats.project.inventory import Inventory


class BackupPlan(msgspec.Struct, frozen=True, kw_only=True, rename="pascal"):
    """What a backup saves.

    Attributes:
        undecided: What it lacks until the user decides about it, each with the choices.
        group: The name of its `Group`, from which `lost` and `mount_points` come too.
        held_images: The ids of the images in the versions that `docker upgrade` has rolled back.
        writable_folders: The real paths that containers of any project can write, and in which they can swap links.
        other_projects: The folders and writable sources of other projects that overlap this one's, with their names.
        containers: The `SavedContainer` of each of the project's containers, by its id. A dry run has none.
        sizes: The size in bytes of each tree that is saved. Only a dry run measures them.
    """

    inventory: Inventory
    undecided: tuple[str, ...]
    group: str
    lost: tuple[str, ...]
    mount_points: list[str]
    held_images: list[str]
    writable_folders: list[str]
    other_projects: dict[str, str]
    containers: dict[str, Any] = {}
    sizes: dict[str, int] = {}


class Notice(msgspec.Struct, frozen=True, rename="pascal"):
    """Something that webhooks get when its key first appears. A warning also lasts until it is gone."""

    key: str
    text: str
    project: str = ""
    is_warning: bool = False


class TimerReport(msgspec.Struct, frozen=True, rename="pascal"):
    """The news of a run for all projects. `results` are always sent, and `notices` replace those of the last run."""

    results: Annotated[list[str], msgspec.Meta(max_length=2000)] = []
    notices: Annotated[list[Notice], msgspec.Meta(max_length=2000)] = []
