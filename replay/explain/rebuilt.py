"""Writes the sentences of `replay why-rebuilt`, which says why build steps ran again instead of using the cache.

A step comes from the cache if its cache key matches that of an earlier step. The key covers the step's operation and
its inputs, so this module compares those with earlier builds to find what changed.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence

import msgspec

from engine.aggregates.builder.build import (
    BuildCancelled,
    BuildFailed,
    BuildFilesChanged,
    BuildStarted,
    BuildStepDone,
    BuildStepStarted,
    ChangedFiles,
    Step,
)
from engine.aggregates.builder.cache import ResultsDiscarded
from engine.aggregates.values.image.reference import familiar
from engine.formats.llb.keys import COMMAND, Key, identity
from engine.formats.llb.step_changes import NETWORK, changed_below, changed_settings, instruction_of, listed
from engine.lib.gocompat import regexp
from replay.log.reader import LogReader
from replay.log.state import NotFoundError

_PLACE = regexp.compile(r"^\[([^\]]*)\] ")
_LINK = "LINK "
"""The second half of `COPY --link`, which does no work."""


class Reason(msgspec.Struct, frozen=True, kw_only=True):
    """A build step that did not come from the cache: its name, the reason, and how long it took."""

    step: str
    why: str
    duration_ns: int = 0


class Rebuilt(msgspec.Struct, frozen=True, kw_only=True):
    """The answer of `replay why-rebuilt`: which steps of a build ran instead of using the cache, and why.

    Attributes:
        names: The names of its images.
        at: When it started, in ns.
        done: The steps that ran.
        found: The number of steps from the cache.
        error: Why the build did not finish, or "".
    """

    build_id: str
    names: tuple[str, ...]
    at: int
    done: tuple[Reason, ...]
    found: int
    error: str = ""


class _Build:
    def __init__(self, build_id: str, names: Sequence[str], at: int) -> None:
        self.build_id = build_id
        self.names = tuple(map(familiar, names))
        self.at = self.last_step_at = at
        self.steps: list[tuple[Step, bool]] = []
        """The steps, each with whether it came from the cache."""
        self.changed: list[ChangedFiles] = []
        self.lost: dict[str, str] = {}
        """Why an earlier run of a step has left no result, by key."""
        self.unfinished: dict[str, str] = {}
        """The names, without their numbers, of the steps that it has started and not finished, by key."""
        self.error = ""


class _History:
    """All builds, oldest first."""

    def __init__(self, reader: LogReader) -> None:
        builds: dict[str, _Build] = {}
        lost: dict[str, str] = {}
        key_of: dict[str, str] = {}
        for recorded in reader.events(kinds=("build", "build_cache")):
            match recorded.event:
                case BuildStarted() as event:
                    builds[recorded.key] = _Build(recorded.key, event.names, event.at)
                case BuildFilesChanged() as event:
                    builds[recorded.key].changed.append(event.files)
                case BuildStepStarted() as event:
                    builds[recorded.key].lost[event.key] = lost.get(event.key, "")
                    builds[recorded.key].unfinished[event.key] = instruction_of(event.name)
                    lost[event.key] = f"it failed or was interrupted in build {recorded.key[:12]}"
                case BuildFailed(error=error) | BuildCancelled(why=error):
                    builds[recorded.key].error = error
                case BuildStepDone() as event:
                    builds[recorded.key].steps.append((event.step, event.found or event.step.is_imported))
                    builds[recorded.key].last_step_at = event.at
                    builds[recorded.key].unfinished.pop(event.step.key, None)
                    lost.pop(event.step.key, None)
                    key_of |= dict.fromkeys(event.step.parts, event.step.key)
                case ResultsDiscarded() as event:
                    why = f"its result was removed: {event.why} (by {recorded.cause.actor}, @{recorded.position})"
                    lost |= {key_of[part]: why for part in event.parts if part in key_of}
        self.builds = list(builds.values())

    def find(self, reference: str) -> int:
        """Return the index of a build by its id, a part of it, or an image's name; "" is the last one."""
        for index in range(len(self.builds) - 1, -1, -1):
            build = self.builds[index]
            names = {*build.names, *(name.removesuffix(":latest") for name in build.names)}
            if (build.steps or build.error) and (build.build_id.startswith(reference) or reference in names):
                return index
        raise NotFoundError(
            f"the log has no build {reference!r} with steps" if reference else "the log has no build with steps"
        )


def why_rebuilt(reader: LogReader, reference: str = "", step: str = "") -> Rebuilt:
    """Explain why the steps of a build ran instead of coming from the cache.

    Args:
        reader: The log.
        reference: The beginning of the build's id, or the name of its image; "" for the last build.
        step: Explain only the steps whose name contains this text; "" for all steps that ran.

    Raises:
        NotFoundError: There is no such build, or no such step ran.
    """
    history = _History(reader)
    index = history.find(reference)
    build = history.builds[index]
    earlier = history.builds[:index]
    steps = [(candidate, is_cached) for candidate, is_cached in build.steps if not _text(candidate).startswith(_LINK)]
    done = [candidate for candidate, is_cached in steps if not is_cached and step.lower() in candidate.name.lower()]
    if step and not done:
        cached_step = next((candidate for candidate, _ in build.steps if step.lower() in candidate.name.lower()), None)
        raise NotFoundError(
            f"{cached_step.name} was not run again" if cached_step else f"the build has no step {step!r}"
        )
    return Rebuilt(
        build_id=build.build_id,
        names=build.names,
        at=build.at,
        done=tuple(
            Reason(step=candidate.name, why=_why(candidate, build, earlier), duration_ns=candidate.duration_ns)
            for candidate in done
        ),
        found=sum(is_cached for _, is_cached in steps),
        error=build.error,
    )


def _why(step: Step, build: _Build, earlier: Sequence[_Build]) -> str:
    if step.ignores_cache:
        return "--no-cache was given"
    if build.lost.get(step.key):
        return build.lost[step.key]
    same = _last(earlier, lambda candidate: candidate.key == step.key)
    if same is not None and step.made_at and not same[0].made_at:
        return "the build cache of Ishmael 0.4.0 and earlier is not used"
    if same is not None:
        return "its result is out of date, or gone: its base image was removed, or it was in an imported cache"
    related = [other for other in earlier if set(other.names) & set(build.names)]
    for candidates in (related, earlier):
        before = _last(candidates, lambda candidate: _text(candidate) == _text(step))
        if before is not None:
            return "; ".join(_differences(*before, step, build, earlier)) or "the step has changed"
    # Its key is another one if the steps below it have run again since.
    if failed := next((other for other in reversed(earlier) if _text(step) in other.unfinished.values()), None):
        return f"it failed or was interrupted in build {failed.build_id[:12]}"
    before = _last(related, lambda candidate: _place(candidate) == _place(step) != "")
    # A name shows the values of variables, so the same instruction may have had another one.
    if before is not None and before[0].settings.get(COMMAND) == step.settings.get(COMMAND, ""):
        return "; ".join(_differences(*before, step, build, earlier)) or "the step has changed"
    if before is not None:
        return f"the instruction is new; in its place was `{_text(before[0])}`"
    return "no earlier build had this step"


def _differences(
    before: Step, earlier_build: _Build, step: Step, build: _Build, earlier: Sequence[_Build]
) -> Iterator[str]:
    """Yield the differences from an earlier build."""
    if before.operation != step.operation:
        named = changed_settings(before.settings, step.settings)
        yield named or "a variable, an argument, its user, its directory or an option has changed"
    if len(before.inputs) != len(step.inputs):
        networks = [next(filter(_is_network, compared.inputs), "") for compared in (before, step)]
        yield "its network has changed" if networks[0] != networks[1] else "it reads from other stages"
        return
    # Builds that ran beside that one, such as the other services of a Compose file, sent the files that it had.
    since = [
        *(later for later in earlier[earlier.index(earlier_build) + 1 :] if later.at >= earlier_build.last_step_at),
        build,
    ]
    for index, (was, now) in enumerate(zip(before.inputs, step.inputs, strict=True)):
        if was == now:
            continue
        if _is_network(now):
            yield "its network has changed"
        elif index < len(step.files) and step.files[index]:
            yield _files(step.files[index].split(" "), step, since)
        else:
            below = next((candidate for candidate, _ in build.steps if now in _identities(candidate)), None)
            yield f"it depends on `{below.name}`, which has changed" if below else "its base image has changed"


def _is_network(step_input: str) -> bool:
    return step_input.startswith(NETWORK)


def _identities(step: Step) -> Iterator[str]:
    return (identity(Key(step.key), output, step.run) for output in range(len(step.outputs) or 1))


def _files(paths: Sequence[str], step: Step, since: Iterable[_Build]) -> str:
    """Name the files that the client sent again and that the step reads.

    Only names of files that were sent before are known.
    """
    if stage := regexp.search(r"--from=(\S+)", step.name):
        return f"what it copies from {stage[1]} has changed: {', '.join(paths)}"
    changed = [files for build in since for files in build.changed]
    names = changed_below(paths, changed)
    return (
        f"files that it reads have changed: {listed(names, changed)}" if names else "files that it reads have changed"
    )


def _last(builds: Sequence[_Build], matches: Callable[[Step], bool]) -> tuple[Step, _Build] | None:
    for build in reversed(builds):
        for step, _ in reversed(build.steps):
            if matches(step):
                return step, build
    return None


def _text(step: Step) -> str:
    return instruction_of(step.name)


def _place(step: Step) -> str:
    """Return its stage and number."""
    match = _PLACE.match(step.name)
    return match[1].partition("/")[0] if match else ""
