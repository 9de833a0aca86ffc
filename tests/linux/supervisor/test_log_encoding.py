"""json-file entries byte by byte, and rotation."""

import gzip
import json
import random
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from engine.drivers.linux.supervisor.logs import privileged
from engine.drivers.linux.supervisor.logs.json_file import Encoder, escape, timestamp
from engine.drivers.linux.supervisor.logs.lines import PARTIAL_SIZE, Lines
from engine.drivers.linux.supervisor.loop import Loop
from tests.linux.forking import FORKS_IN_PYTEST
from tests.linux.logs.writers import file_writer
from tests.support.cpu_time import cpu_time_s

pytestmark = FORKS_IN_PYTEST

NOW = 1_700_000_000_120_000_000


def encode(*chunks: bytes, attrs: bytes = b"") -> bytes:
    encoder = Encoder(b"stdout", attrs)
    return b"".join(encoder.feed(chunk, NOW) for chunk in chunks) + encoder.finish(NOW)


def test_an_entry_is_byte_identical_to_dockers() -> None:
    expected = b'{"log":"a\\u003cb\\u003e \\u0026 \\"q\\" \\\\ \\u0009\\r\\n","stream":"stdout","attrs":{"k":"v"},'
    assert encode(b'a<b> & "q" \\ \t\r\n', attrs=b'{"k":"v"}') == expected + b'"time":"2023-11-14T22:13:20.12Z"}\n'


def test_times_have_no_trailing_zeros() -> None:
    assert timestamp(1_700_000_000_000_000_000) == b"2023-11-14T22:13:20Z"
    assert timestamp(1_700_000_000_000_000_001) == b"2023-11-14T22:13:20.000000001Z"


def test_invalid_bytes_become_replacement_characters_one_each() -> None:
    assert escape(b"\xff\xc3\xa9\xed\xa0\x80\xe2\x80\xa8") == "\\ufffdé".encode() + b"\\ufffd" * 3 + b"\\u2028"


def test_question_marks_and_zero_bytes_are_kept_beside_invalid_bytes() -> None:
    assert escape(b"?\0\xff?\xef\xbf\xbd") == b"?\\u0000\\ufffd?\xef\xbf\xbd"


def test_binary_output_costs_little_more_than_decoding_it() -> None:
    """It takes three times as long. With a Python function for each invalid byte, it would be ten times."""
    data = random.Random(0).randbytes(1 << 18)
    assert cpu_time_s(lambda: escape(data)) < 6 * cpu_time_s(lambda: data.decode(errors="surrogateescape"))


@given(st.lists(st.binary(max_size=200), max_size=8))
def test_any_output_round_trips_however_it_is_chunked(chunks: list[bytes]) -> None:
    lines = [json.loads(line) for line in encode(*chunks).splitlines()]
    joined = b"".join(chunks)
    text = joined.decode("utf-8", "surrogateescape")
    expected = "".join("\ufffd" if 0xDC80 <= ord(c) <= 0xDCFF else c for c in text)
    assert "".join(line["log"] for line in lines) == expected
    assert [line["log"].endswith("\n") for line in lines[:-1]] == [True] * len(lines[:-1])


@given(st.integers(min_value=1, max_value=5), st.booleans())
def test_long_lines_are_split_between_characters(factor: int, ended: bool) -> None:
    line = "é".encode() * (PARTIAL_SIZE // 2 * factor) + b"xyz" + (b"\n" if ended else b"")
    for chunks in ([line], [line[n : n + 65536] for n in range(0, len(line), 65536)], [line[:7], line[7:]]):
        logs = [json.loads(entry)["log"] for entry in encode(*chunks).splitlines()]
        assert "".join(logs).encode() == line
        assert all(len(log.encode()) <= PARTIAL_SIZE for log in logs)


def spec(path: Path, **options: object) -> dict[str, object]:
    return {"driver": "json-file", "path": str(path), "max_files": 1, "compress": False, "attrs": b"", **options}


def test_rotation_keeps_the_asked_number_of_files_and_compresses(tmp_path: Path) -> None:
    path, loop, room = tmp_path / "c.log", Loop(), []
    log = file_writer(spec(path, max_size=1000, max_files=3, compress=True), loop, lambda: room.append(1))
    written = 0
    while written < 40 or log.full:
        while log.full:
            loop.run_once(10)
        log.feed("stdout", b"%d\n" % written, NOW)
        written += 1
    while any(path.name.endswith((".1", ".new")) for path in tmp_path.iterdir()):
        loop.run_once(10)
    log.leave(lambda: None)
    assert sorted(p.name for p in tmp_path.iterdir()) == ["c.log", "c.log.1.gz", "c.log.2.gz"]


def test_a_rotation_keeps_a_file_whose_compression_was_interrupted(tmp_path: Path) -> None:
    loop = Loop()
    (tmp_path / "c.log").write_text("full\n" * 200)
    (tmp_path / "c.log.1").write_text("older\n")
    log = file_writer(spec(tmp_path / "c.log", max_size=1000, max_files=9, compress=True), loop, lambda: None)
    log.feed("stdout", b"next\n", NOW)
    while log.full or (tmp_path / "c.log.1").exists():
        loop.run_once(10)
    log.leave(lambda: None)
    assert (tmp_path / "c.log.2").read_text() == "older\n"
    assert (tmp_path / "c.log.1.gz").stat().st_mode & 0o777 == 0o640


def test_a_failed_compression_leaves_no_partial_file(tmp_path: Path) -> None:
    loop, errors = Loop(), []
    (tmp_path / "c.log.1").write_text("kept\n")
    (tmp_path / "c.log.1.gz").mkdir()
    privileged.perform(loop, spec(tmp_path / "c.log"), "compress", lambda error, fds: errors.append(error))
    while not errors:
        loop.run_once(10)
    assert [path.name for path in tmp_path.iterdir() if path.is_file()] == ["c.log.1"]


def test_nothing_is_lost_when_output_outruns_the_compression(tmp_path: Path) -> None:
    """While a rotated file is being compressed, a full one waits, so that no file replaces another."""
    path, loop, room = tmp_path / "c.log", Loop(), []
    log = file_writer(spec(path, max_size=2000, max_files=100, compress=True), loop, lambda: room.append(1))
    for number in range(200):
        log.feed("stdout", b"%d\n" % number, NOW)
        if log.full and number % 3:  # sometimes the writer gets more data than it requested
            while log.full:
                loop.run_once(10)
    while any(path.name.endswith((".1", ".new")) for path in tmp_path.iterdir()):
        loop.run_once(10)
    log.leave(lambda: None)
    contents = [gzip.decompress(p.read_bytes()) for p in tmp_path.glob("*.gz")] + [path.read_bytes()]
    numbers = [int(json.loads(line)["log"]) for data in contents for line in data.splitlines()]
    assert sorted(numbers) == list(range(200))
    assert room


@pytest.mark.parametrize("can_rotate", [True, False])
def test_a_single_file_stays_within_its_size(tmp_path: Path, can_rotate: bool) -> None:
    path = tmp_path / "logs/c.log"
    log = file_writer(spec(path, max_size=500), Loop())
    if not can_rotate:
        path = path.parent.rename(tmp_path / "moved") / path.name
    log.feed("stdout", b"".join(b"%d\n" % number for number in range(100)), NOW)
    log.leave(lambda: None)
    assert list(path.parent.iterdir()) == [path]
    assert path.stat().st_size <= 600
    assert json.loads(path.read_text().splitlines()[-1])["log"] == "99\n"


@pytest.mark.slow
def test_the_rest_of_a_read_is_not_copied_at_each_rotation(tmp_path: Path) -> None:
    log = file_writer(spec(tmp_path / "c.log", max_size=10_000, max_files=1), Loop())
    lines = (b"x" * 999 + b"\n") * 200
    in_pieces_s = cpu_time_s(lambda: [log.feed("stdout", lines, NOW) for _ in range(100)])
    assert cpu_time_s(lambda: log.feed("stdout", lines * 100, NOW)) < 3 * in_pieces_s + 0.5
    log.leave(lambda: None)


def test_a_character_survives_a_read_that_ends_at_the_size_of_a_part() -> None:
    text = "€" * 8000
    chunks = text.encode()[:PARTIAL_SIZE], text.encode()[PARTIAL_SIZE:] + b"\n"
    assert "".join(json.loads(entry)["log"] for entry in encode(*chunks).splitlines()) == text + "\n"
    lines = Lines()
    assert "".join(part.decode() for chunk in chunks for part, _ in lines.feed(chunk)) == text
