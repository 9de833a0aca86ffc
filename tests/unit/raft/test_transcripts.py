"""Scenarios in etcd's format: this project's, and etcd's if RAFT_TRANSCRIPTS names a folder with them.

Everything except log lines is compared: roles, terms, written and committed entries, and each message.
"""

import os
from pathlib import Path

import pytest

from engine.raft.core.confchange import InvalidChangeError, changed
from engine.raft.core.messages import Change, Configuration, PeerID
from engine.raft.core.progress import Progress
from engine.raft.core.quorum import UNBOUNDED, VoteResult, agreed, result
from tests.unit.raft import transcripts_text as text
from tests.unit.raft.interpreter import Interpreter
from tests.unit.raft.transcripts_text import Block, blocks, compared

OWN = Path(__file__).parent / "transcripts"
THEIRS = Path(os.environ.get("RAFT_TRANSCRIPTS", "/nowhere"))

JOINT = "members change one at a time, so there is no joint consensus"
ASYNC = "entries are written in one transaction with their events, so there is no storage thread to talk to"
LEFT_OUT = {
    "async_storage_writes.txt": ASYNC,
    "async_storage_writes_append_aba_race.txt": ASYNC,
    "confchange_disable_validation.txt": JOINT,
    "confchange_v2_add_double_auto.txt": JOINT,
    "confchange_v2_add_double_implicit.txt": JOINT,
    "confchange_v2_add_single_explicit.txt": JOINT,
    "confchange_v2_replace_leader.txt": JOINT,
    "confchange_v2_replace_leader_stepdown.txt": JOINT,
    "joint_autoleave.txt": JOINT,
    "joint_commit.txt": JOINT,
    "joint_idempotency.txt": JOINT,
    "joint_learners_next.txt": JOINT,
    "joint_safety.txt": JOINT,
    "joint_vote.txt": JOINT,
}


def scenarios(folder: str) -> list[object]:
    paths = sorted((THEIRS / folder).glob("*.txt"))
    if not paths:
        return [pytest.param(None, marks=pytest.mark.skip(reason="RAFT_TRANSCRIPTS names no folder of scenarios"))]
    return [
        pytest.param(
            path, id=path.stem, marks=pytest.mark.skipif(path.name in LEFT_OUT, reason=LEFT_OUT.get(path.name, "-"))
        )
        for path in paths
    ]


def play(path: Path) -> None:
    interpreter = Interpreter()
    for block in blocks(path.read_text()):
        printed = interpreter.run(block)
        if not interpreter.quiet and block.arguments.get("log-level") != ["none"]:
            assert compared(printed) == compared(block.expected), f"{path.name}:{block.line} {block.command}"


@pytest.mark.parametrize("path", sorted(OWN.glob("*.txt")), ids=lambda path: path.stem)
def test_our_scenarios(path: Path) -> None:
    play(path)


@pytest.mark.parametrize("path", scenarios("interaction"))
def test_etcds_scenarios(path: Path) -> None:
    play(path)


def index_table(block: Block) -> list[str]:
    """Return each voter's index as a bar: the number of others behind it."""
    voters = [PeerID(int(number)) for number in block.arguments.get("cfg", ())]
    known = [None if number == "_" else int(number) for number in block.arguments.get("idx", ())]
    reached = {voter: index for voter, index in zip(voters, known, strict=True) if index is not None}
    index = agreed(voters, reached)
    if not voters:
        assert index == UNBOUNDED
        return ["<empty majority quorum>∞"]
    width = len(voters)
    lines = [" " * width + "    idx"]
    for voter in voters:
        if voter not in reached:
            lines.append("?" + " " * width + f" {0:5d}    (id={voter})")
            continue
        behind = sum(reached.get(other, 0) < reached[voter] for other in voters)
        lines.append("x" * behind + ">" + " " * (width - behind) + f" {reached[voter]:5d}    (id={voter})")
    return [*lines, str(index)]


VOTES = {VoteResult.PENDING: "VotePending", VoteResult.WON: "VoteWon", VoteResult.LOST: "VoteLost"}


@pytest.mark.parametrize("path", scenarios("quorum"))
def test_etcds_majorities(path: Path) -> None:
    for block in blocks(path.read_text()):
        if block.command == "committed":
            printed = index_table(block)
        else:
            voters = [PeerID(int(number)) for number in block.arguments.get("cfg", ())]
            cast = dict(zip(voters, block.arguments.get("votes", ()), strict=True))
            printed = [VOTES[result(voters, {voter: vote == "y" for voter, vote in cast.items() if vote != "_"})]]
        assert compared(printed) == compared(block.expected), f"{path.name}:{block.line}"


@pytest.mark.parametrize("path", scenarios("confchange"))
def test_etcds_changes_of_membership(path: Path) -> None:
    configuration = Configuration()
    trackers: dict[PeerID, Progress] = {}
    for last, block in enumerate(blocks(path.read_text())):
        assert block.command == "simple"
        # `u` contains only data that the core ignores.
        tokens = [word for word in block.given.split() if word[0] != "u"]
        try:
            configuration = changed(configuration, [Change(text.CHANGES[w[0]], PeerID(int(w[1:]))) for w in tokens])
        except InvalidChangeError as refused:
            printed = [str(refused)]
        else:
            trackers = {
                member: trackers.get(member) or Progress(max(last, 1), window=10) for member in configuration.members
            }
            for peer, progress in trackers.items():
                progress.learner, progress.active = peer in configuration.learners, True
            learners = f" learners=({text.numbers(configuration.learners)})" if configuration.learners else ""
            printed = [f"voters=({text.numbers(configuration.voters)}){learners}"]
            printed += [f"{peer}: {text.progress(progress)}" for peer, progress in trackers.items()]
        assert compared(printed) == compared(block.expected), f"{path.name}:{block.line}"
