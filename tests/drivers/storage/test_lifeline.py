"""No worker outlives its engine. One that did filled a volume beside the next engine, which took it for a used one."""

from __future__ import annotations

import os
import select
import socket
import subprocess
import sys

import pytest

from tests.architecture.imports import ROOT

ENGINE = """
import sys, trio
from engine.drivers.linux.storage.workers import Workers

async def main():
    async with Workers().start("serve", {"control": 0}, stdin=0, stdout=2) as worker:
        await trio.sleep(float(sys.argv[1]))
        print(worker.process.pid, flush=True)
        await trio.sleep_forever()

trio.run(main)
"""


@pytest.mark.parametrize("after_s", ["0", "1"], ids=["starting", "at work"])
def test_a_worker_dies_with_its_engine(after_s: str) -> None:
    """The worker waits on a socket that stays open, so nothing else would end it."""
    ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    command = [sys.executable, "-c", ENGINE, after_s]
    with ours, theirs, subprocess.Popen(command, stdin=theirs, stdout=subprocess.PIPE, cwd=ROOT) as engine:
        try:
            worker = os.pidfd_open(int(engine.stdout.readline()))
            assert not select.select([worker], [], [], 0)[0]
        finally:
            engine.kill()
        assert select.select([worker], [], [], 30)[0]
        os.close(worker)
