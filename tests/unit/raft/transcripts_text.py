"""Raft's values in the format of etcd's transcripts, and the blocks of a transcript."""

import re
from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

from engine.raft.core.messages import (
    AnyMessage,
    Append,
    AppendReply,
    ChangeKind,
    Configuration,
    Entry,
    Heartbeat,
    HeartbeatReply,
    InstallSnapshot,
    ReadReply,
    ReadRequest,
    Snapshot,
    TimeoutNow,
    VoteReply,
    VoteRequest,
)
from engine.raft.core.progress import Progress, Sending
from engine.raft.core.ready import Ready, Role

V1 = b"v1"
"""The data of a change that etcd calls EntryConfChange; others are EntryConfChangeV2. This core has only one kind."""

ROLES = {
    Role.FOLLOWER: "StateFollower",
    Role.PRE_CANDIDATE: "StatePreCandidate",
    Role.CANDIDATE: "StateCandidate",
    Role.LEADER: "StateLeader",
}
SENDING = {Sending.PROBE: "StateProbe", Sending.REPLICATE: "StateReplicate", Sending.SNAPSHOT: "StateSnapshot"}
LOG_LINE = re.compile(r"^\s*(DEBUG|INFO|WARN|ERROR|FATAL) ")


class Block(NamedTuple):
    """A command with its arguments (`key=(a,b)` has several values), the lines below it, and its expected output."""

    line: int
    command: str
    arguments: dict[str, list[str]]
    given: str
    expected: list[str]

    def one(self, name: str, default: str = "") -> str:
        return self.arguments.get(name, [default])[0]

    @property
    def numbers(self) -> list[int]:
        """Return the arguments without a name, mostly members."""
        return [int(name) for name, values in self.arguments.items() if name.isdigit() and not values]


def blocks(text: str) -> Iterator[Block]:
    """Yield blocks: command, `----`, and the expected output up to an empty line; output with empty lines is between
    double `----`."""
    lines = text.split("\n")
    at = 0
    while at < len(lines):
        if not lines[at].strip() or lines[at].startswith("#"):
            at += 1
            continue
        begin = at
        divider = lines.index("----", begin)
        at = divider + 1
        if lines[at : at + 1] == ["----"]:
            at += 1
            end = next(n for n in range(at, len(lines)) if lines[n : n + 2] == ["----", "----"])
            expected, at = lines[at:end], end + 2
        else:
            end = next((n for n in range(at, len(lines)) if not lines[n].strip()), len(lines))
            expected, at = lines[at:end], end
        tokens = re.findall(r"[^\s=]+(?:=(?:\([^)]*\)|\S+))?", lines[begin])
        arguments = {}
        for word in tokens[1:]:
            name, _, value = word.partition("=")
            arguments[name] = re.findall(r"[^\s,()]+", value)
        yield Block(begin + 1, tokens[0], arguments, "\n".join(lines[begin + 1 : divider]), expected)


def compared(lines: Iterable[str]) -> list[str]:
    """Remove log lines, which this core does not print, and placeholders for no output."""
    return [line.rstrip() for line in lines if not LOG_LINE.match(line) and line.strip() not in ("ok", "")]


def entry(value: Entry) -> str:
    if not value.changes:
        return f'{value.term}/{value.index} EntryNormal "{value.data.decode()}"'
    kind = "EntryConfChange" if value.data == V1 else "EntryConfChangeV2"
    return f"{value.term}/{value.index} {kind} " + " ".join(
        f"{change.kind.value}{change.peer}" for change in value.changes
    )


def numbers(values: Sequence[int]) -> str:
    return " ".join(map(str, values))


def configuration(value: Configuration) -> str:
    return (
        f"Voters:[{numbers(value.voters)}] VotersOutgoing:[] Learners:[{numbers(value.learners)}] "
        "LearnersNext:[] AutoLeave:false"
    )


def snapshot(value: Snapshot) -> str:
    return f"Index:{value.index} Term:{value.term} ConfState:{configuration(value.configuration)}"


def message(value: AnyMessage) -> str:
    kind, at, rest = "", "0/0", ""
    match value:
        case VoteRequest():
            kind = "MsgPreVote" if value.pre else "MsgVote"
            at = f"{value.last_term}/{value.last_index}"
        case VoteReply():
            kind = "MsgPreVoteResp" if value.pre else "MsgVoteResp"
            rest = "" if value.granted else " Rejected (Hint: 0)"
        case Append():
            kind = "MsgApp"
            at = f"{value.previous_term}/{value.previous_index}"
            rest = f" Commit:{value.commit}" if value.commit else ""
            if len(value.entries) == 1:
                rest += f" Entries:[{entry(value.entries[0])}]"
            elif value.entries:
                rest += " Entries:[" + "".join(f"\n  {entry(log_entry)}" for log_entry in value.entries) + "\n]"
        case AppendReply():
            kind = "MsgAppResp"
            at = f"{value.hint_term}/{value.index}"
            rest = f" Rejected (Hint: {value.hint})" if value.rejected else ""
        case Heartbeat():
            kind = "MsgHeartbeat"
            rest = f" Commit:{value.commit}" if value.commit else ""
        case HeartbeatReply():
            kind = "MsgHeartbeatResp"
        case InstallSnapshot():
            kind, rest = "MsgSnap", f"\n  Snapshot: {snapshot(value.snapshot)}"
        case TimeoutNow():
            kind = "MsgTimeoutNow"
        case ReadRequest():
            kind, rest = "MsgReadIndex", f" Key:{value.key}"
        case ReadReply():
            kind, at, rest = "MsgReadIndexResp", f"0/{value.index}", f" Key:{value.key}"
    return f"{value.sender}->{value.to} {kind} Term:{value.term} Log:{at}{rest}"


def ready(value: Ready) -> str:
    lines = []
    if value.status is not None:
        lines.append(f"Lead:{value.status[0]} State:{ROLES[value.status[1]]}")
    if value.hard_state is not None:
        hard = value.hard_state
        lines.append(
            f"HardState Term:{hard.term}" + (f" Vote:{hard.vote}" if hard.vote else "") + f" Commit:{hard.commit}"
        )
    if value.entries:
        lines += ["Entries:", *map(entry, value.entries)]
    if value.snapshot is not None:
        lines.append(f"Snapshot {snapshot(value.snapshot)}")
    if value.committed:
        lines += ["CommittedEntries:", *map(entry, value.committed)]
    if value.messages or value.messages_after:
        lines += ["Messages:", *map(message, (*value.messages, *value.messages_after))]
    if value.reads:
        lines += ["Reads:", *(f"{read.key} at {read.index}" for read in value.reads)]
    if not lines:
        return "<empty Ready>"
    return f"Ready MustSync={str(value.must_sync).lower()}:\n" + "\n".join(lines)


def progress(value: Progress) -> str:
    flags = [
        " learner" * value.learner,
        " paused" * value.paused,
        f" pendingSnap={value.pending_snapshot}" if value.pending_snapshot else "",
        " inactive" * (not value.active),
        f" inflight={len(value.in_flight)}" + "[full]" * value.full if value.in_flight else "",
    ]
    return f"{SENDING[value.sending]} match={value.match} next={value.next}" + "".join(flags)


CHANGES = {"v": ChangeKind.ADD_VOTER, "l": ChangeKind.ADD_LEARNER, "r": ChangeKind.REMOVE}
