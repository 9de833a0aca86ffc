"""Strategies for bakes, and what their images must have in common whichever target is the fastest.

Each step but a copy writes a file to /facts, with the secret that it has seen and a random id. Equal ids show that
two images have one execution of the step.
"""

from collections.abc import Iterator, Mapping
from typing import Any

import msgspec
from hypothesis import strategies as st

from tests.twin.twins import REGISTRY_PORT

DOWNLOAD_PORT = 5001
COMMON = "common"
"""The stage that several targets can define."""

Facts = Mapping[str, Mapping[str, str]]
"""The contents of the files in /facts, by target and name."""


class Target(msgspec.Struct, frozen=True):
    """A target, which builds the stage with its name.

    Attributes:
        base: `busybox`, COMMON, or an earlier target, to which it is linked.
        steps: Each is `run`, `secret`, `download` or `copy`.
    """

    base: str
    steps: tuple[str, ...]
    has_secret: bool = False
    imports_cache: bool = False
    has_own_context: bool = False


class Bake(msgspec.Struct, frozen=True):
    """A bake of all its targets.

    Attributes:
        common: The steps of COMMON.
        earlier: Where the results of an earlier bake with another secret are: `nowhere`, `local` or `exported`.
    """

    common: tuple[str, ...]
    targets: dict[str, Target]
    earlier: str = "nowhere"
    no_cache: bool = False

    def dockerfile(self, salt: str) -> str:
        """Return the Dockerfile of all targets. Those with different salts have no common step."""
        lines = []
        for stage in (COMMON, *self.targets):
            base = self._base(stage)
            lines.append(f"FROM {'base' if base in self.targets else base} AS {stage}")
            for name, kind in self._steps(stage):
                write = f"mkdir -p /facts; cat /run/secrets/* /proc/sys/kernel/random/uuid > /facts/{name}; : {salt}"
                instructions = {
                    "run": f"RUN {write}",
                    "secret": f"RUN --mount=type=secret,id=token {write}",
                    "download": f"ADD http://127.0.0.1:{DOWNLOAD_PORT}/{salt}/{name} /facts/",
                    "copy": f"COPY Dockerfile /{name}",
                }
                lines.append(instructions[kind])
        return "\n".join(lines)

    def definition(self, salt: str, *, is_earlier: bool) -> dict[str, Any]:
        """Return the bake file. The secrets are in the files `old` and `new`, the contexts in folders."""
        definitions = {}
        for name, target in self.targets.items():
            cache = f"type=registry,ref=127.0.0.1:{REGISTRY_PORT}/cache:{salt}-{name}"
            definition = definitions[name] = {
                "context": name if target.has_own_context else COMMON,
                "contexts": {"base": f"target:{target.base}"} if target.base in self.targets else {},
                "target": name,
                "tags": [name],
            }
            if is_earlier or target.has_secret:
                definition["secret"] = [f"id=token,src={'old' if is_earlier else 'new'}"]
            if self.earlier == "exported" and target.imports_cache:
                definition["cache-to" if is_earlier else "cache-from"] = [cache]
        return {"target": definitions}

    def certain(self, facts: Facts, earlier: Facts) -> dict[str, object]:
        """Return what the images show about each step, except where BuildKit's result depends on timing."""
        shown: dict[str, object] = {"files": {target: sorted(files) for target, files in facts.items()}}
        earlier_contents = {content for files in earlier.values() for content in files.values()}
        for stage in (COMMON, *self.targets):
            holders = self._holders(stage)
            definers = self._definers(stage)
            is_cache_raced = any(self._is_raced(below, "imports_cache") for below in self._chain(stage))
            is_cache_raced &= self.earlier == "exported" and not self.no_cache
            follows_download = False
            for name, kind in self._steps(stage):
                follows_download |= kind == "download"
                contents = {target: facts[target].get(name, "") for target in holders}
                if kind == "copy" or not contents:
                    continue
                linked = (target for target in holders if target not in definers)
                shown[f"{name} is that of the base"] = {
                    target: contents[target] == contents[self._base(target)] for target in linked
                }
                if is_cache_raced:
                    continue
                shown[f"{name} is cached"] = {target: contents[target] in earlier_contents for target in holders}
                if kind == "secret" and not self._is_raced(stage, "has_secret"):
                    shown[f"{name} has seen"] = {target: contents[target].split()[:-1] for target in holders}
                if not self.no_cache and not follows_download:  # Otherwise only targets that overlap in time share.
                    shown[f"{name} executions"] = len(set(contents.values()))
        return shown

    def _is_raced(self, stage: str, option: str) -> bool:
        """Whether a target can start the steps of a stage without an option that another target has for them."""
        has_option = {name: getattr(target, option) for name, target in self.targets.items()}
        return any(map(has_option.get, self._holders(stage))) and not all(map(has_option.get, self._definers(stage)))

    def _base(self, stage: str) -> str:
        return "busybox" if stage == COMMON else self.targets[stage].base

    def _steps(self, stage: str) -> list[tuple[str, str]]:
        kinds = self.common if stage == COMMON else self.targets[stage].steps
        return [(f"{stage}-{number}", kind) for number, kind in enumerate(kinds)]

    def _chain(self, stage: str) -> Iterator[str]:
        """Yield a stage and all below it."""
        while stage != "busybox":
            yield stage
            stage = self._base(stage)

    def _holders(self, stage: str) -> list[str]:
        """Return the targets whose images have a stage."""
        return [target for target in self.targets if stage in self._chain(target)]

    def _definers(self, stage: str) -> list[str]:
        """Return the targets that have a stage from their own Dockerfile, and not through `target:`."""
        return [name for name in self.targets if self._base(name) == COMMON] if stage == COMMON else [stage]


_steps = st.lists(st.sampled_from(("secret", "download", "run", "secret", "copy")), min_size=1, max_size=2).map(tuple)


def _targets(*bases: str) -> st.SearchStrategy[Target]:
    return st.builds(Target, st.sampled_from(bases), _steps, st.booleans(), st.booleans(), st.booleans())


bakes = st.builds(
    Bake,
    common=_steps,
    targets=st.fixed_dictionaries(
        {"one": _targets(COMMON, COMMON, "busybox"), "two": _targets("one", COMMON)},
        optional={"three": _targets("two", "one", COMMON)},
    ),
    earlier=st.sampled_from(("nowhere", "exported", "nowhere", "local")),
    no_cache=st.sampled_from((False, True, False)),
)
