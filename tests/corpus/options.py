"""Counts the options of cases by the kind of their values, and selects cases that cover them."""

import heapq
import itertools
import re
from collections import Counter, defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Any

from tests.corpus.cases import Case, Kind, parse_compose, parse_run_line
from tests.corpus.dockerfiles import instructions
from tests.corpus.taming import path_kind

OCCURRENCES_MIN = 2
PAIR_REPOSITORIES_MIN = 5
_WORDS = frozenset(
    "restart network_mode network pid ipc uts cgroup cgroupns userns_mode userns runtime cap_add cap_drop cap-add "
    "cap-drop driver log-driver condition type stop_signal stop-signal propagation protocol mode gpus".split()
)
"""Options of which each value is a kind of its own."""
_NAMED = frozenset({"networks", "depends_on", "volumes", "secrets", "configs", "aux_addresses", "models"})
"""Mappings whose keys the user chooses."""
_OPAQUE = frozenset({"environment", "labels", "annotations", "build", "develop", "command", "entrypoint", "test"})
"""Options whose content makes no difference, or is replaced."""
_BAKE_WORDS = re.compile(
    r'\b(group|inherits|matrix|args|labels|contexts|dockerfile-inline|no-cache(?:-filter)?|shm-size|ulimits)"?\s*[=:"]'
)
"""What makes a difference in a tamed bake file."""

Feature = tuple[str, ...]
"""One option, or two that the same service, line or Dockerfile has."""


def option_groups(case: Case) -> list[set[str]]:
    """Return the options of each service and of the project's other objects, or those of any other case."""
    if case.kind is Kind.DOCKERFILE:
        return [{option for line in instructions(case.text) for option in _instruction_options(line)}]
    if case.kind is Kind.BAKE:
        return [{f"bake {word}" for word in _BAKE_WORDS.findall(case.text)}]
    if case.kind is Kind.RUN:
        line = parse_run_line(case.text)
        assert line is not None
        return [{f"--{option}" for name, value in line.options for option in _options(name, name, value)}]
    document = parse_compose(case.text)
    assert document is not None
    groups = [
        {o for key, value in service.items() for o in _options(key, key, value)}
        for service in document["services"].values()
    ]
    others = {o for key in _NAMED & document.keys() for o in _options(f"top-level {key}", key, document[key])}
    return [*groups, others]


def _options(path: str, key: object, value: Any) -> Iterator[str]:
    if str(key).startswith("x-"):
        return
    if key in _OPAQUE or key in ("env", "label"):
        yield path
    elif isinstance(value, dict) and value:
        for name, item in value.items():
            if key in _NAMED:
                yield from _options(f"{path}.*", "*", item)
            else:
                yield from _options(path if key == "extra_hosts" else f"{path}.{name}", name, item)
        if key == "networks" and len(value) > 1:
            yield f"{path}: several"
    elif isinstance(value, list):
        for item in value:
            yield from _options(path, "" if isinstance(item, dict) else key, item)
        if key == "networks" and len(value) > 1:
            yield f"{path}: several"
    else:
        with_defaults = re.sub(r"\$\{\w+(?::?-([^}]*)|[^}]*)\}", lambda match: match[1] or "$VARIABLE", str(value))
        yield f"{path}: {_value_kind(str(key), with_defaults)}"


def _value_kind(key: str, value: str) -> str:
    if key in ("volumes", "volume", "devices", "device", "source"):
        source, target, modes, *_ = *value.split(":"), "", ""
        kind = path_kind(source) if source.startswith(("/", ".", "~", "$")) else "volume"
        is_anonymous = key.startswith("volume") and not target
        return "anonymous" if is_anonymous else f"{kind}{' in /dev' * target.startswith('/dev')} {modes}".strip()
    if key in ("ports", "publish", "expose"):
        return re.sub(r"\$\{[^}]*\}|\$\w+|\d+", "N", re.sub(r"\b(?!127|0\.)\d+(\.\d+){3}", "address", value))
    if key == "mount":
        return ",".join(sorted(re.sub(r"(?<!^type)=.*", "", field) for field in value.split(",")))
    if key in ("security_opt", "security-opt", "sysctls", "sysctl", "ulimit", "log-opt"):
        return re.split("[=:]", value)[0] + " negative" * ("=-" in value)
    if key in ("user", "tmpfs"):
        return re.sub(r"\$\{[^}]*\}|\$\w+|\d+", "N", re.sub(r"/[^:]*|(?<![\w$\{])(?!root\b)[a-z][\w-]*", "name", value))
    if "$" in value or (key == "network" and not re.fullmatch("host|none|bridge|container:.*", value)):
        return "value"
    if key in _WORDS:
        return re.sub(r":.*", ":", value.lower())
    if value.lower() in ("true", "false", "0", "none") or value.endswith("host-gateway"):
        return value.lower().rpartition(":")[2]
    return "negative" if re.fullmatch(r"-\d+", value) else "value"


def _instruction_options(line: str) -> Iterator[str]:
    verb, *words = line.replace("\\\n", " ").split()
    verb = verb.upper()
    flags = list(itertools.takewhile(lambda word: word.startswith("--"), words))
    rest = " ".join(words[len(flags) :])
    yield verb + " in JSON" * rest.startswith("[") + " with a here-document" * bool(re.search(r"<<-?['\"]?\w", rest))
    for flag in flags:
        name, _, value = flag.partition("=")
        yield f"{verb} {name} {_value_kind('mount', value)}" if name == "--mount" else f"{verb} {name}"
    if verb in ("COPY", "ADD"):
        kinds = {"a wildcard": r"[*?]", "a URL": "://", "a variable": r"\$", "the context": r"^\./? "}
        yield from (f"{verb} of {kind}" for kind, pattern in kinds.items() if re.search(pattern, rest))


class Coverage:
    """The options that occur twice, and the pairs that occur in five repositories.

    Attributes:
        counts: In how many cases each option occurs.
        wanted: The options and pairs to cover.
    """

    def __init__(self, cases: Sequence[Case]) -> None:
        self._features: dict[Case, set[Feature]] = {}
        self._costs: dict[Case, int] = {}
        repositories: defaultdict[Feature, set[str]] = defaultdict(set)
        self.counts: Counter[str] = Counter()
        for case in cases:
            groups = option_groups(case)
            options = set().union(*groups)
            pairs = {pair for group in groups for pair in itertools.combinations(sorted(group), 2)}
            self.counts.update(options)
            self._features[case] = {*zip(options), *pairs}
            self._costs[case] = len(groups) + 1
            for pair in pairs:
                repositories[pair].add(case.repository)
        self.wanted: set[Feature] = {(option,) for option, count in self.counts.items() if count >= OCCURRENCES_MIN}
        self.wanted |= {pair for pair, names in repositories.items() if len(names) >= PAIR_REPOSITORIES_MIN}

    def missing(self, cases: Collection[Case]) -> set[Feature]:
        return self.wanted.difference(*(self._features[case] for case in cases))

    def select(self, candidates: Sequence[Case], done: Collection[Case], minimums: Mapping[Kind, int]) -> list[Case]:
        """Return cases that cover what `done` lacks, those with most new features for each container first.

        Args:
            candidates: The cases to choose from.
            done: The cases that have run.
            minimums: Further candidates are added in their order, until each kind has this many with `done`.
        """
        missing = self.missing(done)
        chosen = []
        queue = [(-float("inf"), index) for index in range(len(candidates))]
        while queue:  # A gain can only shrink, so only that of the best candidate has to be computed again.
            _, index = heapq.heappop(queue)
            case = candidates[index]
            entry = (-len(self._features[case] & missing) / self._costs[case], index)
            if entry[0] and queue and entry > queue[0]:
                heapq.heappush(queue, entry)
            elif entry[0]:
                chosen.append(case)
                missing -= self._features[case]
        for kind, minimum in minimums.items():
            lacking = minimum - sum(case.kind is kind for case in (*done, *chosen))
            chosen += [case for case in candidates if case.kind is kind and case not in chosen][: max(lacking, 0)]
        return chosen
