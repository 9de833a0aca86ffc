"""Which error is reported if none of several logs has an object."""

import argparse
from pathlib import Path

import pytest

from engine.lib.clock import SystemClock
from replay.cli.invocation import Invocation
from replay.log.log_set import Source, full_codec
from replay.log.reader import LogReader
from replay.log.state import AmbiguousNameError, UnknownNameError


@pytest.mark.parametrize("ambiguous_log", ["host", "swarm"])
def test_an_ambiguous_name_is_reported_rather_than_an_unknown_one(ambiguous_log: str) -> None:
    unopened = LogReader(Path("events.db"), full_codec())
    invocation = Invocation(argparse.Namespace(), [Source(unopened, "host"), Source(unopened, "swarm")], SystemClock())

    def find(log: Invocation) -> None:
        raise AmbiguousNameError("two") if log.log_name == ambiguous_log else UnknownNameError("a-long-name")

    with pytest.raises(AmbiguousNameError):
        invocation.in_any_log(find)
