"""The commands for the log as a whole: `verify`, `head`, which signs a verified log, and `backup`.

They do not use LogReader, because they must work with a damaged log. The verification imports half of the engine, so it
is imported where it is used.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import sys
from pathlib import Path
from typing import TYPE_CHECKING

from engine.clock import SystemClock
from engine.eventlog.codec import EventCodec, LogError
from engine.printable import printable
from replay.cli import render
from replay.cli.arguments import Commands
from replay.log import log_set
from replay.log.log_end import grows
from replay.log.moments import parse_moment
from replay.log.reader import LogReader
from replay.output.to_plain import plain
from replay.verify import signed_heads
from replay.verify.signed_heads import Head, HeadError

if TYPE_CHECKING:
    from replay.verify.hash_chain import Verification

KEY = "head-key.pem"
WHOLE, DAMAGED = 0, 1
UNPROVEN = "A missing end can only be found with a head that was kept elsewhere: see `replay head`."


def add(commands: Commands) -> None:
    """Declare the commands, with `proof`: it is called with the arguments and returns the exit code. Raises HeadError,
    OSError."""
    about = "check the log's hashes"
    proof = commands.add("verify", about, run_without_log=_verify, examples="verify\nverify --head heads.txt")
    proof.add_argument(
        "--expect", metavar="POSITION:SEAL", help="a position and its seal, as an earlier verify printed them"
    )
    proof.add_argument(
        "--head", metavar="FILE|VALUE", action="append", default=[], help="signed heads that were kept elsewhere"
    )
    proof.add_argument("--signer", metavar="HEX", default="", help="the public key that must have signed them")
    about = "compare with the log of another manager of the same cluster"
    proof.add_argument("--against", metavar="PATH", type=Path, help=about)
    about = "print the signed seal of the latest commit, to be kept elsewhere"
    head = commands.add("head", about, run_without_log=_head, examples="head | ssh elsewhere 'cat >> heads'")
    head.add_argument(
        "--key",
        metavar="FILE",
        type=Path,
        help=f"the ed25519 key, created at first use (default: {KEY} beside a running engine's log)",
    )
    about = "copy the log and its archive, also while an engine runs"
    about += "; `ishmaeld restore` puts it back"
    copy = commands.add("backup", about, run_without_log=_backup, examples="backup /mnt/elsewhere/log")
    copy.add_argument("folder", type=Path, metavar="FOLDER", help="it must be empty, or not exist")
    copy.add_argument(
        "--keys", action="store_true", help="also copy the keys of encrypted values; keep such a copy secret"
    )
    about = "cut the copy of the swarm's log after a time or one of its positions (@412), to restore that state"
    copy.add_argument("--swarm-until", metavar="MOMENT", default="", help=about)


def _check(path: Path, expected: list[Head]) -> Verification:
    from replay.verify.hash_chain import verify

    views = path.with_name("views.db")
    noted = [(head.position, head.seal) for head in expected]
    processors = len(os.sched_getaffinity(0))
    return verify(path, expect=noted, views=views if views.exists() else None, processes=processors)


def _verify(arguments: argparse.Namespace) -> int:
    expected = [head for value in arguments.head for head in signed_heads.read_all(value, arguments.signer)]
    if arguments.expect:
        expected.append(signed_heads.read(arguments.expect))
    result = _check(arguments.path, expected)
    paths = log_set.with_swarm_logs(arguments.paths)
    code = _tell(arguments, result, arguments.path)
    if not arguments.json:
        render.heads_compared(render.console(), expected)
        if result.whole and not expected:
            sys.stdout.write(f"{UNPROVEN}\n")
    codes = [code, *(_tell(arguments, _check(path, []), path) for path in paths[1:])]
    copies = [path for path in paths if _is_of_swarm(path)] or [arguments.path]
    if arguments.against is not None:
        other = log_set.file_of(arguments.against)
        copies.append(log_set.swarm_log_beside(other) or other)
        if copies[-1].exists() and not (checked := _check(copies[-1], [])).whole:
            codes.append(_tell(arguments, checked, copies[-1]))
    whole = max(codes) == WHOLE
    return max([*codes, *(_compare(arguments, copies[0], other, whole=whole) for other in copies[1:])])


def _is_of_swarm(path: Path) -> bool:
    with contextlib.suppress(LogError), LogReader(path, EventCodec(())) as reader:
        return reader.is_of_cluster
    return False


def _compare(arguments: argparse.Namespace, path: Path, other: Path, *, whole: bool) -> int:
    """Compare the chains. whole: all events match their chain. Raises LogError."""
    from replay.verify.peer_log import compare

    found = compare(path, other)
    first, second = printable(str(path)), printable(str(other))
    if arguments.json:
        json.dump(plain(found), sys.stdout, indent=2)
        sys.stdout.write("\n")
    elif not found.position:
        same = "both logs are the same" if whole else "apart from the damage, the logs have the same seals"
        sys.stdout.write(f"{same} up to @{found.compared}: {first} and {second}\n")
    else:
        here, there = (printable(event) or "nothing" for event in (found.here, found.there))
        if found.here and found.here == found.there:
            there = "another event of that kind"
        sys.stdout.write(f"the logs differ from @{found.position} on: {here} in {first}, {there} in {second}\n")
    return DAMAGED if found.position else WHOLE


def _backup(arguments: argparse.Namespace) -> int:
    from replay.verify.backup import backup

    processors = len(os.sched_getaffinity(0))
    beside = log_set.swarm_log_beside(arguments.path)
    swarm, until = beside or arguments.path, 0
    if arguments.swarm_until:
        with LogReader(swarm, EventCodec(())) as reader:
            until = parse_moment(arguments.swarm_until, reader, SystemClock()).position if reader.is_of_cluster else 0
        if not until:
            raise LogError(f"{swarm.parent} has no log of a swarm at {arguments.swarm_until!r}")
    targets = {arguments.path: arguments.folder} | (
        {beside: arguments.folder / log_set.CLUSTER_FOLDER} if beside else {}
    )
    codes = []
    for path, folder in targets.items():
        result = backup(path, folder, keys=arguments.keys, processes=processors, until=until if path == swarm else 0)
        codes.append(_tell(arguments, result, folder))
    return max(codes)


def _tell(arguments: argparse.Namespace, result: Verification, path: Path) -> int:
    if arguments.json:
        json.dump({"whole": result.whole, **plain(result)}, sys.stdout, indent=2)
        sys.stdout.write("\n")
    else:
        render.verification(render.console(), result, str(path))
    return WHOLE if result.whole else DAMAGED


def _head(arguments: argparse.Namespace) -> int:
    path: Path = arguments.key or arguments.path.with_name(KEY)
    if arguments.key is None and not path.exists() and not grows(arguments.path):
        raise HeadError(f"there is no {KEY} beside the log, and no engine runs on it: name a key with --key FILE")
    result = _check(arguments.path, [])
    if not result.whole:
        sys.stderr.write("replay: the log is damaged, its head is not signed (see `replay verify`)\n")
        return DAMAGED
    key = signed_heads.load_key(path) if path.exists() else signed_heads.new_key(path)
    head = Head(position=result.position, seal=result.seal, time_ns=SystemClock().now_ns())
    line = signed_heads.sign(head, key)
    sys.stdout.write(
        (json.dumps({"head": line, "signer": signed_heads.public_of(key)}) if arguments.json else line) + "\n"
    )
    return WHOLE
