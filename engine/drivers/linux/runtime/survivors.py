"""Describes processes that SIGKILL has not ended. Source: proc_pid_status(5), proc_pid_wchan(5)."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path

DESCRIBED_MAX = 3


def describe_survivors(pids: Sequence[int]) -> str:
    """Return `cat (pid 412) waits in the kernel in request_wait_answer (state D)`; "" if all have ended. Blocking.

    Threads in state D are the cause, if there are any: the first process of a container only waits for the others.
    """
    threads = [thread for pid in pids for thread in _threads(pid)]
    causes = [text for state, text in threads if state == "D"] or [text for _, text in threads]
    more = f"; and {len(causes) - DESCRIBED_MAX} more" if len(causes) > DESCRIBED_MAX else ""
    return "; ".join(causes[:DESCRIBED_MAX]) + more


def _threads(pid: int) -> Iterator[tuple[str, str]]:
    """Yield the state and a description of each thread that has not ended."""
    with suppress(OSError):
        for task in Path(f"/proc/{pid}/task").iterdir():
            with suppress(OSError):
                lines = (task / "status").read_text(errors="replace").split("\n")
                status = {key: value.strip() for key, _, value in (line.partition(":") for line in lines)}
                state = status.get("State", "X")[:1]
                if state in "ZX":
                    continue
                name = "".join(character for character in status.get("Name", "") if character.isprintable())
                function = (task / "wchan").read_text()
                place = f"waits in the kernel in {function}" if function not in ("", "0") else "is in the kernel"
                yield state, f"{name} (pid {pid}) {place} (state {state})"
