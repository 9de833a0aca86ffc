"""Decides which part of a backup has each path that a project needs, and names what none has."""

from __future__ import annotations

import os
from collections.abc import Collection, Mapping, Sequence
from typing import Any

from engine.cli.plugins import compose_model
from engine.cli.plugins.backup.index import innermost, is_volume, is_within
from engine.cli.plugins.backup.project_files import ProjectFiles
from engine.cli.plugins.backup.restic import local_repository
from engine.cli.plugins.client import Client, CommandError
from engine.lib.files import has_entry, is_file


class Layout:
    """The paths of one backup. A path belongs to the deepest folder that has it. The constructor raises CommandError.

    Args:
        sources: The engine's `Sources`.
        excluded: The values of `--exclude`.
        data_root: The engine's folder.

    Attributes:
        data: The volumes and folders in the snapshot.
        trees: The path of each folder and volume that is copied as ordinary files.
        singles: The single files.
        unsaved: What is not saved, each with the reason.
    """

    def __init__(
        self, client: Client, files: ProjectFiles, sources: Mapping[str, Any], excluded: Sequence[str], data_root: str
    ) -> None:
        self.data: list[str] = sources["Data"]
        holder = innermost(files.folder, (*self.data, *sources["LeftOut"], *sources["Excluded"]))
        self.trees = {} if holder in self.data else {files.folder: files.folder}
        self.unsaved = [f"{name} (--exclude)" for name in sources["Excluded"]]
        for name in sources["LeftOut"]:
            path = os.path.realpath(_files_of_volume(client, name) if is_volume(name) else name)
            self.trees[name if is_volume(name) else path] = path
        self._skipped = {os.path.realpath(name) for name in sources["Excluded"] if not is_volume(name)}
        self._skipped -= {files.folder}
        for value in excluded:
            if not any(value in paths for paths in sources["Excluded"].values()):
                self._exclude(os.path.realpath(value), files.folder)
        if repository := local_repository():
            if innermost(repository, self._folders()) in self.data or repository in self.trees.values():
                raise CommandError(
                    "The repository lies in the project's data, so it would be saved in itself: move it."
                )
            self._skipped.add(repository)
        self._skipped.add(os.path.realpath(data_root))

        bound = [path for path in sources["Files"] if is_file(path)]
        places = map(self._place_of_file, (*bound, *files.env, *files.compose))
        self.singles = sorted({path for path in places if not self._is_in_snapshot(path)})
        self.unsaved += (f"{path} (a socket or a device)" for path in sources["Files"] if path not in bound)
        self.unsaved += (f"{path} (a system path)" for path in sources["System"])
        self.unsaved += (f"{name} (read-only)" for name in sources["ReadOnly"] if not self._is_saved(name))
        self.unsaved += (f"{name} (a volume that no service mounts)" for name in sources["Unused"])
        if files.has_includes():
            self.unsaved.append(f"files outside {files.folder} that `include` or `extends` name")

    def name_inactive(self, model: Mapping[str, Any] | None, active: Collection[str]) -> None:
        """Add to `unsaved` what only the services of inactive profiles bind. `model` has all profiles, or is None."""
        if model is None:
            self.unsaved.append("what the services of inactive profiles bind (Compose cannot read them)")
            return
        for name in sorted(model["services"].keys() - set(active)):
            for path in filter(has_entry, compose_model.bound_paths(model, name)):
                is_named = any(line.startswith(f"{path} (") for line in self.unsaved)
                if not (is_named or self._is_saved(path) or self._place_of_file(path) in self.singles):
                    self.unsaved.append(f"{path} (of {name}, whose profile is not active)")

    def left_out_of(self, folder: str) -> list[str]:
        """Return the paths in a tree that are in another part, or in none."""
        others = (*self._folders(), *self.singles)
        return sorted(path for path in others if path != folder and is_within(path, folder))

    def _folders(self) -> list[str]:
        return [*self.data, *self.trees.values(), *self._skipped]

    def _exclude(self, path: str, project_folder: str) -> None:
        if path in self._skipped:
            return
        holder = innermost(path, self._folders())
        if holder in self.data:
            remedy = "leave it out of snapshots first, with the label `ishmael.snapshot: -PATH`"
            raise CommandError(f"--exclude cannot take {path} out of the snapshot: {remedy}.")
        if path == project_folder or not holder or not has_entry(path):
            raise CommandError(f"--exclude {path} names nothing that could be left out.")
        self._skipped.add(path)
        self.trees = {name: folder for name, folder in self.trees.items() if not is_within(folder, path)}
        self.unsaved.append(f"{path} (--exclude)")

    def _place_of_file(self, path: str) -> str:
        """Return where a file is restored. It takes the place of a link to it, unless the snapshot has that link."""
        place = os.path.join(os.path.realpath(os.path.dirname(path)), os.path.basename(path))
        return os.path.realpath(place) if self._is_in_snapshot(place) else place

    def _is_in_snapshot(self, path: str) -> bool:
        return innermost(path, self._folders()) in self.data

    def _is_saved(self, source: str) -> bool:
        holder = "" if is_volume(source) else innermost(os.path.realpath(source), self._folders())
        return bool(holder) and holder not in self._skipped


def _files_of_volume(client: Client, name: str) -> str:
    volume = client.json("GET", f"/volumes/{name}")
    if volume["Driver"] != "local" or (volume["Options"] or {}).get("device"):
        remedy = "keep it out of the backup with --exclude and its path in the label, and save it where it is stored"
        raise CommandError(f"The files of the volume {name} are not on this host: {remedy}.")
    return str(volume["Mountpoint"])
