"""Prints answers for users, with rich. `--json` does not use this module."""

import functools
import json
import sys
from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, Any, override

from rich import markup
from rich.cells import cell_len, set_cell_size
from rich.console import Console
from rich.highlighter import JSONHighlighter
from rich.table import Table as RichTable
from rich.text import Text
from rich.tree import Tree

from engine.aggregates.decider import Recorded
from engine.lib.clock import SECOND_NS
from engine.lib.printable import printable, printable_json
from replay.explain.explanation import Explanation, Failure
from replay.explain.rebuilt import Rebuilt
from replay.history.blame import Blamed
from replay.history.diff import Change
from replay.log.labels import Labeller
from replay.output import brief, event_sentences
from replay.output.local_time import LocalTime
from replay.output.people import is_person, person
from replay.output.swarm_event_sentences import with_node_names
from replay.output.tables import Table
from replay.output.to_plain import clock_time, with_short_ids, without_defaults
from replay.verify.signed_heads import Head

if TYPE_CHECKING:  # it imports half of the engine, and most commands do not need it
    from replay.verify.hash_chain import Verification

_MARKS = {"added": "[green]+[/]", "removed": "[red]-[/]", "changed": "[yellow]~[/]"}
COLUMN_GAP = 3
LABEL_WIDTH = 18
FACT_WIDTH = len("shortly before")
PIPE_WIDTH = 240
"""The width if the output is not a terminal. Nothing is cut off."""


def escape(text: str) -> str:
    """Escape text from the log, so that it contains neither rich's markup nor control characters of the terminal."""
    return markup.escape(printable(text))


class _Console(Console):
    @override
    def on_broken_pipe(self) -> None:
        """`replay log | head` is not an error, but rich would exit with 1."""
        raise BrokenPipeError


def console() -> Console:
    """Return standard output; without colours and with a large width if it is not a terminal."""
    return _Console(highlight=False, soft_wrap=True, width=None if sys.stdout.isatty() else PIPE_WIDTH)


def log_line(out: Console, recorded: Recorded, names: Labeller, prefix: str = "") -> None:
    """Print one event in full: position, time, object, sentence and actor. `prefix` is the padded name of its log."""
    sentence = with_node_names(event_sentences.sentence(recorded), names.label)
    out.print(
        f"[magenta]{escape(prefix)}[/][dim]{recorded.position:>7}  {clock_time(recorded.time_ns)}[/]  "
        f"[cyan]{escape(names.label(recorded.stream))}[/]  {escape(sentence)}  "
        f"[dim]{escape(event_sentences.actor(recorded.cause.actor))}[/]"
    )


class BriefLines:
    """Prints events in short form: time, object, sentence and, unless the engine caused it, who did.

    A log has tens of thousands of lines, so rich is used only for a terminal.
    """

    _STYLES = ("dim", "magenta", "cyan", "", "bold")

    def __init__(self, out: Console, times: LocalTime, prefix: str = "") -> None:
        self._out = out
        self._is_terminal = out.is_terminal
        self._mark = functools.lru_cache(maxsize=1)(lambda second: f"{times.mark(second * SECOND_NS)}  ")
        self._prefix = printable(prefix)

    def print(self, recorded: Recorded, names: Labeller) -> None:
        label = with_short_ids(names.label(recorded.stream)).removeprefix("container ")
        if recorded.kind != "node":  # hosts often have the same name
            label = label.partition(" (")[0]
        parts = (
            self._mark(recorded.time_ns // SECOND_NS),
            self._prefix,
            f"{printable(label):<{LABEL_WIDTH}}  ",
            printable(with_node_names(brief.sentence(recorded), names.label)),
            _by_whom(recorded.cause.actor),
        )
        if self._is_terminal:
            self._out.print(Text.assemble(*zip(parts, self._STYLES, strict=True)))
        else:
            self._out.file.write("".join(parts) + "\n")


@functools.lru_cache(maxsize=256)
def _by_whom(actor: str) -> str:
    return f"  by {printable(person(actor))}" if is_person(actor) else ""


def table(out: Console, content: Table) -> None:
    """Print a table.

    A table that fits the console's width bypasses the layout of the library rich, which takes half a millisecond per
    row.
    """
    cells = [content.columns, *(tuple(map(printable, row)) for row in content.rows)]
    widths = [max(map(cell_len, column)) for column in zip(*cells, strict=True)]
    if sum(widths) + COLUMN_GAP * (len(widths) - 1) <= out.width:
        gap = " " * COLUMN_GAP
        lines = [gap.join(map(set_cell_size, row, widths, strict=False)).rstrip() for row in cells]
        out.print(Text(lines[0], style="bold"))
        out.file.writelines(f"{line}\n" for line in lines[1:])
        return
    grid = RichTable(box=None, pad_edge=False, header_style="bold", padding=(0, COLUMN_GAP, 0, 0))
    for column in content.columns:
        grid.add_column(escape(column), overflow="fold")
    for row in content.rows:
        grid.add_row(*map(escape, row))
    out.print(grid, soft_wrap=False)


def document(out: Console, value: Any) -> None:
    text = printable_json(json.dumps(value, indent=4, ensure_ascii=False))
    out.print(JSONHighlighter()(text) if sys.stdout.isatty() else Text(text))


def object_with_history(out: Console, label: str, status: str, state: Any, history: Iterable[Recorded]) -> None:
    """Print an object and its events, for `replay show`."""
    out.print(f"[bold cyan]{escape(label)}[/]  {escape(status)}")
    _values(out, without_defaults(state))
    out.print("\n[bold]What happened[/]")
    for recorded in history:
        out.print(
            f"[dim]{recorded.position:>7}  {clock_time(recorded.time_ns)}[/]  "
            f"{escape(event_sentences.sentence(recorded))}  "
            f"[dim]{escape(event_sentences.actor(recorded.cause.actor))}[/]"
        )


def _values(out: Console, values: dict[str, Any]) -> None:
    for key, value in values.items():
        out.print(f"  [dim]{escape(key):<18}[/] {escape(_value(key, value))}")


def _value(key: str, value: Any) -> str:
    if key.endswith("_at") and isinstance(value, int) and value:
        return clock_time(value)
    return value if isinstance(value, str) else json.dumps(value, ensure_ascii=False)


def _brief(key: str, value: Any) -> str:
    """Like `_value`, with short forms for endpoints and ports."""
    match value:
        case {"endpoint_id": _, "ipv4_address": ipv4, "ipv6_address": ipv6, "mac_address": mac}:
            return " ".join(filter(None, (ipv4, ipv6, mac)))
        case {"host_ip": address, "host_port": host, "container_port": container_port, "protocol": protocol}:
            return f"{address}:{host}->{container_port}/{protocol}"
        case [dict(), *_]:
            return f"[{', '.join(_brief(key, item) for item in value)}]"
        case _:
            return _value(key, value)


def changes(out: Console, object_changes: Iterable[Change]) -> None:
    is_empty = True
    for change in object_changes:
        is_empty = False
        out.print(f"{_MARKS[change.kind]} {escape(with_short_ids(change.label))}")
        for field in change.fields:
            texts = (field.path, *(_brief(field.path, value) for value in (field.before, field.after)))
            path, before, after = (escape(with_short_ids(text)) for text in texts)
            out.print(f"    [dim]{path}[/]  [red]{before}[/] → [green]{after}[/]")
    if is_empty:
        out.print("[dim]nothing changed[/]")


def blamed(out: Console, fields: Iterable[Blamed]) -> None:
    rows = [
        (
            field.path,
            _value(field.path, field.value),
            f"@{field.recorded.position}",
            clock_time(field.recorded.time_ns),
            event_sentences.sentence(field.recorded),
            event_sentences.actor(field.actor),
        )
        for field in fields
    ]
    table(out, Table(columns=("FIELD", "VALUE", "EVENT", "WHEN", "WHAT", "WHO"), rows=tuple(rows)))


def explained(out: Console, explanation: Explanation, times: LocalTime) -> None:
    """Print the answer of `replay why OBJECT`: the main sentences, then last output, recent changes and other facts.

    On a terminal, long lines are wrapped between words.
    """
    soft_wrap = not out.is_terminal
    for sentence in explanation.verdict.split("\n") if explanation.has_lines else [explanation.verdict]:
        out.print(f"[bold {'red' if explanation.failure else 'green'}]{escape(sentence)}[/]", soft_wrap=soft_wrap)
    before = "lately" if explanation.lately else "shortly before"
    rows = [("last output", escape(line)) for line in explanation.output]
    rows += [(before, f"[dim]{times.mark(change.time_ns)}[/]  {escape(change.text)}") for change in explanation.before]
    rows += [(name, escape(value)) for name, value in explanation.facts]
    if rows:
        out.print()
    previous = ""
    for name, value in rows:
        label = f"  [dim]{'' if name == previous else name:<{FACT_WIDTH}}[/]"
        if soft_wrap:
            out.print(f"{label}  {value}")
        else:
            line = RichTable.grid(padding=(0, 2, 0, 0))
            line.add_row(label, value)
            out.print(line, soft_wrap=False)
        previous = name


def failures(out: Console, listed: Sequence[Failure], times: LocalTime, log_end: int, since: str) -> None:
    """Print failures, each with the time at which it began.

    Args:
        out: The console.
        listed: The failures, oldest first.
        times: Formats the times.
        log_end: The time (ns) of the last event of a log that no longer grows, else 0.
        since: The value of `--since`; "" for the last 24 hours.
    """
    if log_end:
        period = f"since {escape(since)}" if since else "in the 24 hours before that"
        before = "before that:" if listed else f"nothing went wrong {period}."
        out.print(f"The log ends {times.at(log_end)}; {before}")
    elif not listed:
        out.print(f"[green]Nothing went wrong {f'since {escape(since)}' if since else 'in the last 24 hours'}.[/]")
    for failure in listed:
        text = f"[dim]{times.mark(int(failure.since_ms * 1e6))}[/]  {escape(failure.text)}"
        out.print(text, soft_wrap=not out.is_terminal)


def requested_ends(out: Console, sentences: Sequence[str]) -> None:
    if sentences:
        out.print("\nThe latest containers that were stopped on request and not started again:")
    for sentence in sentences:
        out.print(f"  {escape(sentence)}", soft_wrap=not out.is_terminal)


def steps(out: Console, explanation: Explanation, names: Labeller) -> None:
    """Print all events of an object, grouped by request."""
    tree = Tree(f"[bold cyan]{escape(explanation.label)}[/]", guide_style="dim")
    for step in explanation.steps:
        first = step.events[0]
        when = f"[dim]{clock_time(first.time_ns)}  {escape(step.correlation)}[/]"
        branch = tree.add(f"[bold]{escape(event_sentences.actor(step.asked_by))}[/]  {when}")
        for recorded in step.events:
            other = (
                "" if recorded.stream == explanation.stream else f"[cyan]{escape(names.label(recorded.stream))}[/]: "
            )
            by = (
                ""
                if recorded.cause.actor == step.asked_by
                else f"  [dim]{escape(event_sentences.actor(recorded.cause.actor))}[/]"
            )
            causation = f" [dim]because of {escape(recorded.cause.causation)}[/]" if recorded.cause.causation else ""
            branch.add(
                f"[dim]@{recorded.position}[/] {other}{escape(event_sentences.sentence(recorded))}{by}{causation}"
            )
    out.print()
    out.print(tree, soft_wrap=False)


def rebuilt(out: Console, build: Rebuilt) -> None:
    """Print the answer of `replay why-rebuilt`: build steps that did not come from the cache, and the reasons."""
    name = f" of {', '.join(build.names)}" if build.names else ""
    out.print(f"[bold]build {build.build_id[:12]}{escape(name)}[/]  [dim]{clock_time(build.at)}[/]")
    for reason in build.done:
        out.print(f"[cyan]{escape(reason.step)}[/]  [dim]{reason.duration_ns / 1e9:.1f}s[/]\n    {escape(reason.why)}")
    if build.error:
        out.print(f"It did not finish: {escape(build.error)}")
    if not (build.done or build.error):
        out.print("Every step was in the cache.")
    elif build.found:
        out.print(f"[dim]{build.found} step{'s were' if build.found != 1 else ' was'} in the cache[/]")


def heads_compared(out: Console, heads: Sequence[Head]) -> None:
    """Print one line for each head (a saved position and chain hash) against which the log was verified."""
    for head in heads:
        when = f", {clock_time(head.time_ns)}" if head.time_ns else ""
        by = f"signed by {escape(head.signer)}" if head.signer else "unsigned"
        out.print(f"compared with the head at {head.position}{when}, {by}")


def verification(out: Console, result: Verification, path: str) -> None:
    if result.whole:
        out.print(f"[green]intact[/]: {result.events} events in {result.commits} commits, {escape(path)}")
        out.print(f"head: {result.position}:{result.seal}")
        _notes(out, result)
        return
    out.print(
        f"[red]damaged[/]: {len(result.findings)} finding{'s' if len(result.findings) != 1 else ''} in {escape(path)}"
    )
    for finding in result.findings:
        where = f"@{finding.position}" if finding.position else "file"
        out.print(f"  [bold]{where:>9}[/]  [red]{finding.kind}[/]  {escape(finding.message)}")
    _notes(out, result)


def _notes(out: Console, result: Verification) -> None:
    for note in result.notes:
        out.print(f"[yellow]note[/]: {escape(note)}")
