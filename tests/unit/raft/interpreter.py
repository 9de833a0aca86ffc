"""Runs transcripts in etcd's format with the engine's core: several members, and the messages between them.

The commands are etcd's own (`add-nodes`, `campaign`, `propose`, `stabilize`, ...), and a few that its format lacks:
`process-ready N lose=disk` sends the first messages before a power failure, `restart N` restarts a member with the
contents of its disk, `read-index N KEY` requests a read index.

`python -m tests.unit.raft.interpreter FILE` prints a transcript with the core's output, for a new scenario. Read it
before you commit it.
"""

import sys
from pathlib import Path

import msgspec

from engine.raft.core.confchange import InvalidChangeError, changed
from engine.raft.core.log import Log
from engine.raft.core.messages import (
    REPLIES,
    AnyMessage,
    Change,
    Configuration,
    Entry,
    HardState,
    InstallSnapshot,
    PeerID,
    Snapshot,
)
from engine.raft.core.ready import Options, ProposalDroppedError
from engine.raft.core.state_machine import Raft
from tests.unit.raft import transcripts_text as text
from tests.unit.raft.transcripts_text import Block

ELECTION_TICKS, HEARTBEAT_TICKS = 3, 1


class UnsupportedError(Exception):
    """The transcript needs a feature that this core intentionally lacks."""


class Disk:
    """The data that a member has written."""

    def __init__(self, snapshot: Snapshot, options: Options) -> None:
        self.snapshot = snapshot
        self.options = options
        self.entries: list[Entry] = []
        self.hard_state = HardState(commit=snapshot.index)

    def write(self, entries: tuple[Entry, ...], hard_state: HardState | None) -> None:
        if entries:
            self.entries = [log_entry for log_entry in self.entries if log_entry.index < entries[0].index] + list(
                entries
            )
        self.hard_state = hard_state or self.hard_state


class Interpreter:
    """The members of one transcript."""

    def __init__(self) -> None:
        self.members: dict[int, Raft] = {}
        self.disks: dict[int, Disk] = {}
        self.states: dict[int, Snapshot] = {}  # each member's newest applied state
        self.wire: list[AnyMessage] = []
        self.quiet = False
        self._lines: list[str] = []
        self._indent = ""

    def run(self, block: Block) -> list[str]:
        """Return the output of a command."""
        self._lines = []
        getattr(self, "do_" + block.command.replace("-", "_"))(block)
        return self._lines

    def say(self, output: str) -> None:
        self._lines += [self._indent + line for line in output.split("\n")]

    # -- members -------------------------------------------------------------------------------------------------------

    def do_log_level(self, block: Block) -> None:
        self.quiet = "none" in {name.lower() for name in block.arguments}

    def do_add_nodes(self, block: Block) -> None:
        if "async-storage-writes" in block.arguments:
            raise UnsupportedError("entries are written in one transaction with the events")
        voters, learners = (
            tuple(PeerID(int(number)) for number in block.arguments.get(name, ())) for name in ("voters", "learners")
        )
        index = int(block.one("index", "0"))
        snapshot = Snapshot(index, int(index > 0), Configuration(voters, learners), block.one("content").encode())
        options = Options(
            election_ticks=ELECTION_TICKS,
            heartbeat_ticks=HEARTBEAT_TICKS,
            pre_vote=block.one("prevote") == "true",
            check_quorum=block.one("checkquorum") == "true",
            step_down_on_removal=block.one("step-down-on-removal") == "true",
            lease_reads=block.one("read-only") == "lease-based",
            window=int(block.one("inflight", str(1 << 30))),
            message_bytes=0,
            apply_bytes=int(block.one("max-committed-size-per-ready", "0")),
        )
        for _ in range(block.numbers[0]):
            member = PeerID(len(self.members) + 1)
            self.disks[member] = Disk(snapshot, options)
            self._boot(member)

    def _boot(self, member: PeerID) -> None:
        disk = self.disks[member]
        self.states[member] = disk.snapshot
        self.members[member] = Raft(
            member,
            Log(disk.snapshot.index, disk.snapshot.term, disk.entries),
            disk.snapshot.configuration,
            draw=lambda below: 0,
            hard_state=disk.hard_state,
            options=disk.options,
        )
        self.members[member].log.snapshot = disk.snapshot

    def do_restart(self, block: Block) -> None:
        for member in block.numbers:
            self._boot(PeerID(member))

    # -- tasks of a node -----------------------------------------------------------------------------------------------

    def process(self, member: int, *, lose: str = "") -> None:
        raft, disk = self.members[member], self.disks[member]
        ready = raft.ready()
        if lose == "disk":
            ready = msgspec.structs.replace(ready, messages_after=())
        self.say(text.ready(ready))
        self.wire += ready.messages
        if lose == "disk":
            return
        disk.write(ready.entries, ready.hard_state)
        self.wire += ready.messages_after
        if ready.snapshot is not None:
            self.states[member] = disk.snapshot = ready.snapshot
            disk.entries = []
        for entry in ready.committed:
            state = self.states[member]
            data = state.data if entry.changes else state.data + entry.data
            self.states[member] = Snapshot(entry.index, entry.term, changed(state.configuration, entry.changes), data)
        raft.log.snapshot = self.states[member]
        raft.advance(ready)

    def do_process_ready(self, block: Block) -> None:
        for member in block.numbers:
            if len(block.numbers) == 1:
                self.process(member, lose=block.one("lose"))
            else:
                self._inside(f"> {member} handling Ready", self.process, member)

    def _inside(self, title: str, verb, *arguments) -> None:
        self.say(title)
        self._indent += "  "
        verb(*arguments)
        self._indent = self._indent[2:]

    def deliver(self, member: int, kind: str = "", *, drop: bool = False) -> int:
        addressed = [
            message for message in self.wire if message.to == member and kind in ("", text.message(message).split()[1])
        ]
        self.wire = [message for message in self.wire if not any(message is other for other in addressed)]
        raft = self.members.get(member)
        for message in addressed:
            self.say("dropped: " * drop + text.message(message))
            if drop or raft is None:
                continue
            if isinstance(message, REPLIES) and message.sender not in raft.progress:
                self.say("raft: cannot step as peer not found")
            raft.step(message)
        return len(addressed)

    def do_deliver_msgs(self, block: Block) -> None:
        kind = block.one("type")
        count = sum(self.deliver(member, kind) for member in block.numbers)
        count += sum(self.deliver(int(member), kind, drop=True) for member in block.arguments.get("drop", ()))
        if not count:
            self.say("no messages")

    def do_stabilize(self, block: Block) -> None:
        members = block.numbers or list(self.members)
        busy = True
        while busy:
            busy = False
            for member in members:
                if self.members[member].has_ready:
                    self._inside(f"> {member} handling Ready", self.process, member)
                    busy = True
            for member in members:
                if any(message.to == member for message in self.wire):
                    self._inside(f"> {member} receiving messages", self.deliver, member)
                    busy = True

    # -- users and time ------------------------------------------------------------------------------------------------

    def do_campaign(self, block: Block) -> None:
        self.members[block.numbers[0]].campaign()

    def do_propose(self, block: Block) -> None:
        data = next((name for name in block.arguments if not name.isdigit()), "")
        self._propose(block.numbers[0], data.encode(), ())

    def do_propose_conf_change(self, block: Block) -> None:
        if block.one("transition", "auto") != "auto" or not block.given:
            raise UnsupportedError("members change one at a time, without joint consensus")
        changes = tuple(Change(text.CHANGES[word[0]], PeerID(int(word[1:]))) for word in block.given.split())
        self._propose(block.numbers[0], text.V1 if block.one("v1") == "true" else b"", changes)

    def _propose(self, member: int, data: bytes, changes: tuple[Change, ...]) -> None:
        try:
            self.members[member].propose(data, changes)
        except ProposalDroppedError:
            self.say("raft proposal dropped")
        except InvalidChangeError as refused:
            if "joint" in str(refused):
                raise UnsupportedError("members change one at a time, without joint consensus") from refused
            self.say(str(refused))

    def do_read_index(self, block: Block) -> None:
        if not self.members[block.numbers[0]].read_index(block.numbers[1]):
            self.say("no leader")

    def do_tick_election(self, block: Block) -> None:
        for _ in range(ELECTION_TICKS):
            self.members[block.numbers[0]].tick()

    def do_tick_heartbeat(self, block: Block) -> None:
        for _ in range(HEARTBEAT_TICKS):
            self.members[block.numbers[0]].tick()

    def do_set_randomized_election_timeout(self, block: Block) -> None:
        self.members[block.numbers[0]].election_timeout = int(block.one("timeout"))

    def do_transfer_leadership(self, block: Block) -> None:
        self.members[int(block.one("from"))].transfer_leadership(PeerID(int(block.one("to"))))

    def do_forget_leader(self, block: Block) -> None:
        self.members[block.numbers[0]].forget_leader()

    def do_report_unreachable(self, block: Block) -> None:
        self.members[block.numbers[0]].report_unreachable(PeerID(block.numbers[1]))

    def do_send_snapshot(self, block: Block) -> None:
        sender, to = map(PeerID, block.numbers)
        raft = self.members[sender]
        self.wire.append(InstallSnapshot(sender=sender, to=to, term=raft.term, snapshot=self.states[sender]))
        self.say(text.message(self.wire[-1]))

    # -- inspection ----------------------------------------------------------------------------------------------------

    def do_compact(self, block: Block) -> None:
        self.members[block.numbers[0]].log.compact(block.numbers[1])
        self.do_raft_log(block)

    def do_raft_log(self, block: Block) -> None:
        log = self.members[block.numbers[0]].log
        entries = log.entries(log.base + 1, log.last)
        for entry in entries:
            self.say(text.entry(entry))
        if not entries:
            self.say(f"log is empty: first index={log.base + 1}, last index={log.last}")

    def do_raft_state(self, block: Block) -> None:
        for member, raft in self.members.items():
            voter = "Voter" if member in raft.configuration.voters else "Non-Voter"
            self.say(f"{member}: {text.ROLES[raft.role]} ({voter}) Term:{raft.term} Lead:{raft.leader}")

    def do_status(self, block: Block) -> None:
        for member, progress in self.members[block.numbers[0]].progress.items():
            self.say(f"{member}: {text.progress(progress)}")


def rewritten(path: Path) -> str:
    """Return a transcript with new outputs."""
    lines, interpreter = path.read_text().split("\n"), Interpreter()
    blocks = list(text.blocks(path.read_text()))
    output: list[str] = []
    at = 0
    for block in blocks:
        divider, printed = lines.index("----", block.line - 1), interpreter.run(block)
        output += [*lines[at : divider + 1], *((not interpreter.quiet and printed) or ["ok"])]
        at = divider + 1 + len(block.expected)
    return "\n".join([*output, *lines[at:]])


if __name__ == "__main__":
    print(rewritten(Path(sys.argv[1])), end="")
