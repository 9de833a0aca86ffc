"""The output of a container, as the page gets it."""

from io import BytesIO

from replay.report.output_lines import LINE_LENGTH_MAX, OutputLine, parse_logs

TIME = b"1970-01-01T00:00:01.500000000Z "


def test_a_terminals_output_keeps_its_times_and_loses_its_colours() -> None:
    body = TIME + b"\x1b[1;31mred\x1b[0m\tx\r\n" + TIME + "1%\r2%\u202e\r\n".encode() + TIME + b"\r\nno time \xff"
    assert list(parse_logs(BytesIO(body), tty=True)) == [
        OutputLine(1500, "red     x"),
        OutputLine(1500, r"1%\r2%\u202e"),
        OutputLine(1500, ""),
        OutputLine(0, "no time \ufffd"),
    ]


def test_frames_tell_the_streams_apart_and_long_lines_are_cut() -> None:
    def frame(stream: int, text: bytes) -> bytes:
        return bytes([stream, 0, 0, 0]) + len(TIME + text).to_bytes(4) + TIME + text

    body = frame(1, b"x" * 10_000) + frame(2, b"error\n")
    assert list(parse_logs(BytesIO(body), tty=False)) == [
        OutputLine(1500, "x" * LINE_LENGTH_MAX + " [8,000 more characters are not shown or searched]"),
        OutputLine(1500, "error", is_stderr=True),
    ]
