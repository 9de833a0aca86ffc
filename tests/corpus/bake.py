"""Rewrites the targets of a bake file, so that they build tamed Dockerfiles and only load their images."""

import json
import re
from pathlib import Path
from typing import Any

from tests.corpus.dockerfiles import TamedDockerfile, make_context

TARGETS_MAX = 6
_KEPT = ("args", "labels", "target", "no-cache", "no-cache-filter", "shm-size", "ulimits")
"""Any other attribute could reach a registry, a file or a device, or needs an emulator."""


class TamedBake:
    """The first targets of `bake --print` whose Dockerfiles are in the repository.

    Of their named contexts, those stay that are other targets. The stand-in takes the place of the rest.

    Args:
        targets: The definitions by name, the most important first.
        folder: That of the bake file.
        repository: No file outside it is read.

    Attributes:
        dockerfiles: That of each target.
    """

    def __init__(self, targets: dict[str, dict[str, Any]], folder: Path, repository: Path) -> None:
        self.dockerfiles: dict[str, TamedDockerfile] = {}
        self._definitions: dict[str, dict[str, Any]] = {}
        self._contexts: dict[str, Path] = {}
        texts = {}
        for name, target in targets.items():
            context = (folder / target["context"]).resolve()
            path = (context / target["dockerfile"]).resolve()
            if len(texts) < TARGETS_MAX and context.is_relative_to(repository) and context.is_dir():
                self._contexts[name] = context
                if "dockerfile-inline" in target:
                    texts[name] = target["dockerfile-inline"].replace("$${", "${")
                elif path.is_relative_to(repository) and path.is_file():
                    texts[name] = path.read_text(errors="replace")
        aliases = {name: f"target-{number}" for number, name in enumerate(texts)}
        for name, text in texts.items():
            definition = {key: value for key, value in targets[name].items() if key in _KEPT}
            definition.get("args", {}).pop("BUILDKIT_SYNTAX", None)
            links = {
                context: source.removeprefix("target:")
                for context, source in targets[name].get("contexts", {}).items()
                if source.startswith("target:") and source.removeprefix("target:") in texts
            }
            renamed = {context: aliases[other] for context, other in links.items()}
            self.dockerfiles[name] = TamedDockerfile(text, definition.get("args", {}), renamed)
            definition["contexts"] = {aliases[other]: f"target:{other}" for other in links.values()}
            self._definitions[name] = definition | {"tags": [aliases[name]]}
        for name, alias in aliases.items():
            paths = [path for dockerfile in self.dockerfiles.values() for path in dockerfile.taken_from(alias)]
            self.dockerfiles[name].produce(targets[name].get("target", ""), paths)

    def images(self) -> dict[str, str]:
        """Return the name of each target's image."""
        return {name: definition["tags"][0] for name, definition in self._definitions.items()}

    def write(self, project: Path) -> list[Path]:
        """Write docker-bake.json with its Dockerfiles and contexts. Return the paths that they name in the contexts."""
        copies: dict[Path, Path] = {}
        targets = {}
        for name, dockerfile in self.dockerfiles.items():
            context = copies.setdefault(self._contexts[name], project / f"context-{len(copies)}")
            path = project / f"{len(targets)}.Dockerfile"
            path.write_text(dockerfile.text())
            fixed = {"context": str(context), "dockerfile": str(path), "network": "none", "output": ["type=docker"]}
            targets[name] = self._definitions[name] | fixed
        named = []
        for original, context in copies.items():
            users = [dockerfile for name, dockerfile in self.dockerfiles.items() if self._contexts[name] == original]
            sources = [source for dockerfile in users for source in dockerfile.sources]
            make_context([original], sources, context)
            named += [context / source for source in sources]
        text = json.dumps({"group": {"default": {"targets": list(targets)}}, "target": targets})
        (project / "docker-bake.json").write_text(re.sub(r"([$%])\1*\{", r"\1\1{", text))  # No string is evaluated.
        return named
