"""The output of `ps`, limited to a container's processes."""

import os

import pytest
import trio
import trio.testing

from engine.drivers.linux.host.process_table import LISTINGS_MAX, ProcessTable, table
from engine.lib.errors import DriverError


def test_the_last_column_takes_what_is_left_over() -> None:
    output = "UID  PID CMD\nroot 7 sh  -c   sleep 9\nroot 8 other\n"
    assert table(output, (7,)) == {"Titles": ["UID", "PID", "CMD"], "Processes": [["root", "7", "sh -c sleep 9"]]}


def test_threads_go_with_their_process() -> None:
    output = "PID TTY CMD\n7 - top\n- - -\n8 - other\n- - -\n"
    assert table(output, {7})["Processes"] == [["7", "-", "top"], ["-", "-", "-"]]


@pytest.mark.parametrize(
    ("output", "message"),
    [("USER CMD\nroot sh\n", "Couldn't find PID field in ps output"), ("PID CMD\nx sh\n", "Unexpected pid 'x'")],
)
def test_output_that_can_not_be_read_is_reported(output: str, message: str) -> None:
    with pytest.raises(DriverError) as caught:
        table(output, {1})
    assert caught.value.message == message


async def test_a_column_may_not_pose_as_the_pid() -> None:
    with pytest.raises(DriverError, match='specifying "comm=PID" is not allowed'):
        await ProcessTable().rows("-o comm=PID", (os.getpid(),))


async def test_an_error_of_ps_is_passed_on() -> None:
    with pytest.raises(DriverError, match=r"^ps: .*nonsense"):
        await ProcessTable().rows("-o nonsense", (os.getpid(),))


async def test_options_that_exclude_a_list_of_pids_are_filtered_here() -> None:
    rows = await ProcessTable().rows("-ef f", (os.getpid(),))
    assert [row[rows["Titles"].index("PID")] for row in rows["Processes"]] == [str(os.getpid())]


async def test_many_requests_share_a_few_processes(monkeypatch: pytest.MonkeyPatch) -> None:
    started = []

    async def never_ends(command: list[str], **options: object) -> None:
        started.append(command)
        await trio.sleep_forever()

    monkeypatch.setattr(trio, "run_process", never_ends)
    table = ProcessTable()
    async with trio.open_nursery() as nursery:
        for _ in range(100):
            nursery.start_soon(table.rows, "-ef", (1,))
        await trio.testing.wait_all_tasks_blocked()
        nursery.cancel_scope.cancel()
    assert len(started) == LISTINGS_MAX
