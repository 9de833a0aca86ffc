"""The format of an exported build cache: a list of steps in a field of a configuration blob.

The steps name their layers by DiffID, and `rootfs.diff_ids` leads from there to the blobs of the manifest. An image
with an inline cache and a separate cache therefore have the same format. BuildKit's own format is neither read nor
written, because its keys are computed differently.
"""

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping
from operator import attrgetter
from typing import Annotated

import msgspec
from msgspec.structs import replace

from engine.aggregates.builder.build import Step
from engine.aggregates.values import bounded_json
from engine.aggregates.values.ids import DiffID, Digest
from engine.formats.llb.graph import Graph, Vertex, digest_of
from engine.formats.llb.operations import NONE, Exec, File, Input, Merge
from engine.formats.llb.step_changes import instruction_of
from engine.lib.errors import Reason, Rejected

FIELD = "ishmael.cache.v3"
OLD_FIELDS = ("ishmael.cache.v1", "ishmael.cache.v2")
"""The fields of 0.4.0 and earlier, whose steps may have been made on other layers than their keys say."""
CONFIG_TYPE = "application/vnd.buildkit.cacheconfig.v0"
"""Registries that check the types of configurations know this one for caches."""
_DiffID = Annotated[DiffID, msgspec.Meta(pattern=r"^sha256:[0-9a-f]{64}\Z")]
_Layers = Annotated[tuple[_DiffID, ...], msgspec.Meta(max_length=500)]
RESULTS_MAX = 16
"""The limit for one key in one cache."""
_OUTLINE_ENTRIES_MAX = 128
_SettingName = Annotated[str, msgspec.Meta(max_length=128)]
_TIME_MAX = (1 << 63) - 1
_VALUES_MAX = 1_000_000
"""A cache has some dozen values for each step of all stages and platforms."""


class CachedOutput(msgspec.Struct, frozen=True, kw_only=True):
    """The files of one output of a step.

    Attributes:
        layers: What the step wrote, lowest first.
        stack: The `stack_digest` of the whole output: the layers on which it was made, followed by `layers`.
    """

    layers: _Layers
    stack: Annotated[str, msgspec.Meta(max_length=71)]


def stack_digest(layers: Iterable[str]) -> str:
    """Return the digest of a list of layers: ChainIDs for those of images, and DiffIDs for those of steps."""
    return digest_of(" ".join(layers).encode())


class Outline(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """What the key of a step was made of. A build that misses the step compares it, to tell the user what has changed.

    Attributes:
        instruction: A short digest of the step's name without its number.
        operation: A short digest of `Step.operation`.
        inputs: A short digest of each of `Step.inputs`.
        settings: See `Step.settings`.
    """

    instruction: str = ""
    operation: str = ""
    inputs: Annotated[tuple[str, ...], msgspec.Meta(max_length=_OUTLINE_ENTRIES_MAX)] = ()
    settings: Annotated[Mapping[_SettingName, str], msgspec.Meta(max_length=_OUTLINE_ENTRIES_MAX)] = {}


def outline_of(step: Step) -> Outline:
    return Outline(
        instruction=instruction_digest(step.name),
        operation=short_digest(step.operation),
        inputs=tuple(map(short_digest, step.inputs[:_OUTLINE_ENTRIES_MAX])),
        settings=step.settings,
    )


def instruction_digest(name: str) -> str:
    """Return `Outline.instruction` for the name of a step."""
    return short_digest(instruction_of(name))


def short_digest(text: str) -> str:
    """Return a text, or a digest, in the form that an `Outline` has."""
    return digest_of(text.encode(errors="replace"))[-12:]


class CachedStep(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A result of a step in an exported cache, which may have several for one key.

    Attributes:
        run: See `Step.run`.
        made_at: See `Step.made_at`.
        refresh_key: See `Step.refresh_key`. Only if there is a `not_before`.
        not_before: See `Step.not_before`.
        is_provisional: A failed build has added it.
        outputs: The outputs whose files the cache has, by their numbers.
        readings: Digests of the files that it read from other steps, so that its key is known without these files.
        outline: None in caches of 0.8.0 and earlier.
    """

    key: str
    run: Annotated[str, msgspec.Meta(max_length=64)] = ""
    made_at: Annotated[int, msgspec.Meta(ge=1, le=_TIME_MAX)] = 1
    refresh_key: str = ""
    not_before: Annotated[int, msgspec.Meta(ge=0, le=_TIME_MAX)] = 0
    is_provisional: bool = False
    outputs: Mapping[int, CachedOutput] = {}
    readings: Mapping[str, Annotated[str, msgspec.Meta(max_length=1 << 16)]] = {}
    outline: Outline | None = None

    @property
    def diff_ids(self) -> tuple[DiffID, ...]:
        return tuple(diff_id for output in self.outputs.values() for diff_id in output.layers)

    def has_all_outputs(self, vertex: Vertex) -> bool:
        """Whether the cache lists the files of each output of the step."""
        return bool(self.outputs) and self.outputs.keys() == set(range(len(bases(vertex))))


class RootFilesystem(msgspec.Struct, frozen=True):
    """The DiffIDs of the manifest's layers, in the same order."""

    diff_ids: tuple[_DiffID, ...] = ()


class CacheConfig(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The fields of a configuration blob that describe a cache. Older formats are read only to tell the user."""

    steps: tuple[CachedStep, ...] = msgspec.field(name=FIELD, default=())
    steps_v1: msgspec.Raw = msgspec.field(name=OLD_FIELDS[0], default=msgspec.Raw())
    steps_v2: msgspec.Raw = msgspec.field(name=OLD_FIELDS[1], default=msgspec.Raw())
    rootfs: RootFilesystem = RootFilesystem()

    @property
    def has_old_format(self) -> bool:
        return bool(self.steps_v1 or self.steps_v2)


def bounded(steps: Iterable[CachedStep]) -> Iterator[CachedStep]:
    """Yield at most RESULTS_MAX results for each key, the latest first."""
    counts: Counter[str] = Counter()
    for step in sorted(steps, key=attrgetter("made_at"), reverse=True):
        counts[step.key] += 1
        if counts[step.key] <= RESULTS_MAX:
            yield step


def distinct(steps: Iterable[CachedStep]) -> tuple[CachedStep, ...]:
    """Return one entry for each result, sorted: the first that has files, with what all of them know."""
    entries: defaultdict[tuple[str, str], list[CachedStep]] = defaultdict(list)
    for step in steps:
        entries[step.key, step.run].append(step)
    return tuple(
        replace(
            max(same, key=lambda step: len(step.outputs)),
            is_provisional=all(step.is_provisional for step in same),
            refresh_key=max(step.refresh_key for step in same),
            not_before=max(step.not_before for step in same),
            readings={name: digest for step in same for name, digest in step.readings.items()},
        )
        for _, same in sorted(entries.items())
    )


def mount_key(name: str) -> str:
    """Return the key under which a cache lists a cache mount, like a step with one layer."""
    return f"mount {name}"


def parse_cache(body: bytes) -> CacheConfig:
    """Read the configuration of a cache or of an image; other builders' have no steps. Raises Rejected(INVALID)."""
    try:
        bounded_json.check_size(body, _VALUES_MAX)
        return msgspec.json.decode(body, type=CacheConfig)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        raise Rejected(Reason.INVALID, f"the cache is damaged: {error}") from error


def bases(vertex: Vertex) -> tuple[int, ...]:
    """Return for each output the index of the input on top of which the step writes, or NONE.

    The result is empty for a step that only combines its inputs.
    """
    input_by_output: dict[int, int] = {}
    match vertex.operation:
        case Exec(mounts=mounts):
            input_by_output = {mount.output: mount.input for mount in mounts if mount.has_output}
        case File(actions=actions):
            origins = list(range(len(vertex.inputs)))
            for action in actions:
                origins.append(origins[action.input] if action.input != NONE else NONE)
                input_by_output[action.output] = origins[-1]
    return tuple(input_by_output.get(number, NONE) for number in range(max(input_by_output, default=NONE) + 1))


def outputs_in_result(graph: Graph) -> set[Input]:
    """Return the outputs whose layers the result of a graph has."""
    outputs: set[Input] = set()
    waiting = [graph.result] if graph.result else []
    while waiting:
        output = waiting.pop()
        if output not in outputs:
            outputs.add(output)
            vertex = graph.vertices[Digest(output.digest)]
            if isinstance(vertex.operation, Merge):
                waiting += vertex.inputs
            elif (base := dict(enumerate(bases(vertex))).get(output.index, NONE)) != NONE:
                waiting.append(vertex.inputs[base])
    return outputs
