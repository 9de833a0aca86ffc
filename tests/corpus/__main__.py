"""Runs other people's Compose files, Dockerfiles, bake files and `docker run` lines on dockerd and on the engine.

The results are kept, and a later run continues with them. The exit status is 0 if no case differs.
"""

import argparse
import random
import re
import sys
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import msgspec

from tests.corpus.cases import Case, Kind, find_cases
from tests.corpus.options import Coverage
from tests.corpus.twins import Result, Verdict, accepted_matches, run_cases
from tests.support.engine import ROOT
from tests.twin.differences import Match

HELD_OUT = 200
MINIMUMS = {Kind.COMPOSE: 300, Kind.RUN: 100, Kind.DOCKERFILE: 60, Kind.BAKE: 15}


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m tests.corpus", description=__doc__)
    parser.add_argument("files", type=Path, help="a folder with one subfolder for each repository")
    parser.add_argument(
        "step",
        choices=("select", "held-out", "again", "sample", "report"),
        help="run cases that cover the options; those that were set aside; those that differed; random ones; or none",
    )
    parser.add_argument("--results", type=Path, default=ROOT / "tests/output/corpus", help="where the results are kept")
    parser.add_argument("--source", type=Path, default=ROOT, help="the engine's source tree")
    parser.add_argument("--jobs", type=int, default=1, help="the number of pairs of daemons that share the cases")
    parser.add_argument("--limit", type=int, help="run at most this many cases")
    parser.add_argument("--seed", type=int, default=0, help="the seed of the step `sample`")
    return parser.parse_args()


def set_aside(cases: Sequence[Case], record: Path) -> list[Case]:
    """Draw files at random before the first run, and return the same ones in later runs."""
    if not record.exists():
        names = [case.name for case in cases if case.kind is not Kind.RUN]
        record.write_text("\n".join(random.sample(names, min(HELD_OUT, len(names) // 4))))
    names = record.read_text().split()
    return [case for case in cases if case.name in names]


def saved_results(folder: Path, cases: Sequence[Case]) -> dict[Case, Result]:
    """Return the results of earlier runs, without those of files that have changed or are gone."""
    present = set(cases)
    saved = (msgspec.json.decode(path.read_bytes(), type=Result) for path in folder.glob("*.json"))
    return {result.case: result for result in saved if result.case in present}


def run_all(cases: Sequence[Case], arguments: argparse.Namespace, results: dict[Case, Result]) -> None:
    def run_share(pending: Iterator[Case], storage_driver: str) -> None:
        for result in run_cases(pending, arguments.files.resolve(), storage_driver, arguments.source.resolve()):
            (arguments.results / f"{result.case.name}.json").write_bytes(msgspec.json.encode(result))
            results[result.case] = result
            print(result.case.name, result.case.path, flush=True)

    cases = cases[: arguments.limit]
    builds = [case for case in cases if case.kind.is_build]
    others = [case for case in cases if not case.kind.is_build]
    with ThreadPoolExecutor(arguments.jobs) as pool:
        # Only with the containerd image store does dockerd have all of BuildKit, such as `COPY --link`.
        shares = [(iter(builds), "overlayfs")] * bool(builds) + [(iter(others), "overlay2")] * arguments.jobs * bool(
            others
        )
        for future in [pool.submit(run_share, *share) for share in shares]:
            future.result()


def print_differences(results: Sequence[Result], matches: Sequence[Match]) -> None:
    """Print one example of each kind of difference, those that most cases have first."""
    kinds: defaultdict[str, dict[str, str]] = defaultdict(dict)
    for result in results:
        for place, difference in result.unlisted(matches):
            kind = re.sub(r"(Networks|Mounts|Containers|Subnets|files|^exec\.\w+)\..*", r"\1", difference.at)
            errors = "".join(f"\n    {side.error}" for side in (result.docker, result.ishmael) if side.error)
            kinds[kind].setdefault(result.case.name, f"{result.case.path}, {place}: {difference}{errors}")
    for kind, examples in sorted(kinds.items(), key=lambda item: -len(item[1])):
        print(f"\n{kind} differs in {len(examples)}: {' '.join(list(examples)[:8])}\n  {next(iter(examples.values()))}")


def print_counts(title: str, verdicts: dict[Case, Verdict]) -> None:
    for kind in Kind:
        if counts := Counter(verdict for case, verdict in verdicts.items() if case.kind is kind):
            print(f"{title}, {kind}:", ", ".join(f"{counts[verdict]} {verdict}" for verdict in Verdict))


def main() -> int:
    arguments = parse_arguments()
    arguments.results.mkdir(parents=True, exist_ok=True)
    matches = accepted_matches()
    cases = sorted(find_cases(arguments.files), key=lambda case: case.name)
    held_out = set_aside(cases, arguments.results / "held-out.txt")
    results = saved_results(arguments.results, cases)
    coverage = Coverage(cases)
    (arguments.results / "options.txt").write_text("".join(f"{n} {o}\n" for o, n in coverage.counts.most_common()))

    def covering() -> list[Case]:
        """A case that did not start has not tried its options."""
        return [case for case, result in results.items() if len(result.docker.seen) > 1 and case not in held_out]

    if arguments.step == "select":
        while chosen := coverage.select(
            [c for c in cases if c not in results and c not in held_out], covering(), MINIMUMS
        ):
            print(f"{len(chosen)} cases are selected", flush=True)
            run_all(chosen, arguments, results)
            if arguments.limit:
                break
    elif arguments.step == "held-out":
        run_all([case for case in held_out if case not in results], arguments, results)
    elif arguments.step == "again":
        run_all([case for case, result in results.items() if result.unlisted(matches)], arguments, results)
    elif arguments.step == "sample":
        run_all(random.Random(arguments.seed).sample(cases, len(cases)), arguments, results)

    verdicts = {case: result.verdict(matches) for case, result in results.items()}
    print_differences([results[case] for case in results if verdicts[case] is Verdict.DIFFERENT], matches)
    found = ", ".join(f"{count} {kind}" for kind, count in Counter(case.kind for case in cases).items())
    print(f"\nFound in {len({case.repository for case in cases})} repositories: {found}")
    missing = coverage.missing(covering())
    (arguments.results / "not-covered.txt").write_text(
        "".join(f"{' + '.join(features)}\n" for features in sorted(missing))
    )
    print(f"Covered: {len(coverage.wanted) - len(missing)} of {len(coverage.wanted)} options and pairs")
    for option, count in Counter(option for result in results.values() for option in result.docker.left_out).items():
        print(f"Left out of {count} cases: {option}")
    print_counts("Selected", {case: verdict for case, verdict in verdicts.items() if case not in held_out})
    print_counts("Set aside", {case: verdict for case, verdict in verdicts.items() if case in held_out})
    return int(not results or Verdict.DIFFERENT in verdicts.values())


if __name__ == "__main__":
    sys.exit(main())
