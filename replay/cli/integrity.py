"""The commands that work on the log as a whole: `verify`, `head` and `backup`.

`head` verifies the log, and prints its last position and hash with a signature. These commands open the log files
themselves, because they must work with a damaged log.
"""

import argparse
import contextlib
import json
import os
import sys
from pathlib import Path
from typing import TYPE_CHECKING

from engine.eventlog.codec import EventCodec, LogError
from engine.lib.clock import SystemClock
from engine.lib.printable import printable
from replay.cli import render
from replay.cli.arguments import Commands
from replay.log import log_set
from replay.log.log_end import grows
from replay.log.moments import parse_moment
from replay.log.reader import LogReader
from replay.output.to_plain import plain
from replay.verify import signed_heads
from replay.verify.peer_log import compare
from replay.verify.signed_heads import Head, HeadError
lazy from replay.verify.backup import backup  # it would add a third to the start of other commands
lazy from replay.verify.hash_chain import verify  # it would add a third to the start of other commands

if TYPE_CHECKING:
    from replay.verify.hash_chain import Verification

KEY_FILE = "head-key.pem"
INTACT = 0
DAMAGED = 1
UNPROVEN = "Events missing from the end of the log can be detected only with a head kept elsewhere: see `replay head`."


def add(commands: Commands) -> None:
    text = "check the log's hashes"
    verify_parser = commands.add("verify", text, run_without_log=_verify, examples="verify\nverify --head heads.txt")
    verify_parser.add_argument(
        "--expect", metavar="POSITION:SEAL", help="a position and its seal, as an earlier verify printed them"
    )
    verify_parser.add_argument(
        "--head", metavar="FILE|VALUE", action="append", default=[], help="signed heads that were kept elsewhere"
    )
    verify_parser.add_argument("--signer", metavar="HEX", default="", help="the public key that must have signed them")
    text = "compare with the log of another manager of the same cluster"
    verify_parser.add_argument("--against", metavar="PATH", type=Path, help=text)
    text = "print the signed hash of the log; keep it on another host, to prove later that the log was not changed"
    head_parser = commands.add("head", text, run_without_log=_head, examples="head | ssh elsewhere 'cat >> heads'")
    head_parser.add_argument(
        "--key",
        metavar="FILE",
        type=Path,
        help=f"the ed25519 key, created at first use (default: {KEY_FILE} beside a running engine's log)",
    )
    text = "copy the log and its archive, also while an engine runs"
    text += "; `ishmaeld restore` restores it"
    backup_parser = commands.add("backup", text, run_without_log=_backup, examples="backup /mnt/elsewhere/log")
    backup_parser.add_argument("folder", type=Path, metavar="FOLDER", help="a new or empty folder")
    backup_parser.add_argument(
        "--keys", action="store_true", help="also copy the keys of encrypted values; keep such a copy secret"
    )
    text = "cut the copy of the swarm's log after a time or one of its positions (@412), to restore that state"
    backup_parser.add_argument("--swarm-until", metavar="MOMENT", default="", help=text)


def _check(path: Path, expected: list[Head]) -> Verification:
    views = path.with_name("views.db")
    seals = [(head.position, head.seal) for head in expected]
    processors = len(os.sched_getaffinity(0))
    return verify(path, expect=seals, views=views if views.exists() else None, processes=processors)


def _verify(arguments: argparse.Namespace) -> int:
    expected = [head for value in arguments.head for head in signed_heads.read_all(value, arguments.signer)]
    if arguments.expect:
        expected.append(signed_heads.read(arguments.expect))
    result = _check(arguments.path, expected)
    paths = log_set.with_swarm_logs(arguments.paths)
    code = _print_result(arguments, result, arguments.path)
    if not arguments.json:
        render.heads_compared(render.console(), expected)
        if result.whole and not expected:
            sys.stdout.write(f"{UNPROVEN}\n")
    codes = [code, *(_print_result(arguments, _check(path, []), path) for path in paths[1:])]
    copies = [path for path in paths if _is_of_swarm(path)] or [arguments.path]
    if arguments.against is not None:
        other = log_set.file_of(arguments.against)
        copies.append(log_set.swarm_log_of(other) or other)
        if copies[-1].exists() and not (checked := _check(copies[-1], [])).whole:
            codes.append(_print_result(arguments, checked, copies[-1]))
    is_intact = max(codes) == INTACT
    return max([*codes, *(_compare(arguments, copies[0], other, is_intact=is_intact) for other in copies[1:])])


def _is_of_swarm(path: Path) -> bool:
    with contextlib.suppress(LogError), LogReader(path, EventCodec(())) as reader:
        return reader.is_of_cluster
    return False


def _compare(arguments: argparse.Namespace, path: Path, other: Path, *, is_intact: bool) -> int:
    """Compare the chains of two logs, and print the result.

    Args:
        arguments: The command's arguments.
        path: The first log.
        other: The second log.
        is_intact: Whether all events of both match their chains.
    """

    comparison = compare(path, other)
    first = printable(str(path))
    second = printable(str(other))
    if arguments.json:
        json.dump(plain(comparison), sys.stdout, indent=2)
        sys.stdout.write("\n")
    elif not comparison.position:
        verdict = "both logs are the same" if is_intact else "apart from the damage, the logs have the same seals"
        sys.stdout.write(f"{verdict} up to @{comparison.compared}: {first} and {second}\n")
    else:
        first_event, second_event = (printable(event) or "nothing" for event in (comparison.here, comparison.there))
        if comparison.here and comparison.here == comparison.there:
            second_event = "another event of that kind"
        sys.stdout.write(
            f"the logs differ from @{comparison.position} on: {first_event} in {first}, {second_event} in {second}\n"
        )
    return DAMAGED if comparison.position else INTACT


def _backup(arguments: argparse.Namespace) -> int:
    processors = len(os.sched_getaffinity(0))
    swarm_log = log_set.swarm_log_of(arguments.path)
    rewound_log = swarm_log or arguments.path
    until = 0
    if arguments.swarm_until:
        with LogReader(rewound_log, EventCodec(())) as reader:
            until = parse_moment(arguments.swarm_until, reader, SystemClock()).position if reader.is_of_cluster else 0
        if not until:
            raise LogError(f"{rewound_log.parent} has no log of a swarm at {arguments.swarm_until!r}")
    targets = {arguments.path: arguments.folder} | (
        {swarm_log: arguments.folder / log_set.CLUSTER_FOLDER} if swarm_log else {}
    )
    codes = []
    for path, folder in targets.items():
        result = backup(
            path, folder, keys=arguments.keys, processes=processors, until=until if path == rewound_log else 0
        )
        codes.append(_print_result(arguments, result, folder))
    return max(codes)


def _print_result(arguments: argparse.Namespace, result: Verification, path: Path) -> int:
    if arguments.json:
        json.dump({"whole": result.whole, **plain(result)}, sys.stdout, indent=2)
        sys.stdout.write("\n")
    else:
        render.verification(render.console(), result, str(path))
    return INTACT if result.whole else DAMAGED


def _head(arguments: argparse.Namespace) -> int:
    path: Path = arguments.key or arguments.path.with_name(KEY_FILE)
    if arguments.key is None and not path.exists() and not grows(arguments.path):
        raise HeadError(f"there is no {KEY_FILE} beside the log, and no engine runs on it: use --key FILE")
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
    return INTACT
