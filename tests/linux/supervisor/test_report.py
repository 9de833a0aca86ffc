"""Reports of a container's first process to the supervisor."""

from hypothesis import example, given
from hypothesis import strategies as st

from engine.drivers.linux.supervisor.init.report import Note, Report, note


def test_a_note_is_read_as_it_was_written() -> None:
    read = Note(note("error", "no such file", 127, 2) + b"what an earlier note left")
    assert (read.kind, read.message, read.exit_code, read.errno) == ("error", "no such file", 127, 2)


@given(st.lists(st.binary() | st.integers().map(b"%d".__mod__)).map(b" ".join))
@example(b"error " + b"9" * 5000 + b" -1 x")
def test_values_parsed_from_any_report_are_in_range(data: bytes) -> None:
    read = Note(data)
    assert 0 <= read.exit_code < 256
    assert 0 <= read.errno < 256


def test_a_child_that_ends_before_it_reads_has_reported_nothing() -> None:
    """The kernel answers ECONNRESET then. It must not end the handler, because a client waits for the outcome."""
    with Report() as report:
        report.sock.send(b"never read")
    assert (report.terminal(), report.pid(), report.note().kind) == (-1, 0, "")
    report.close()
