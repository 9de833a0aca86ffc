"""The last output of a container: its log files have bytes that the container chose."""

import struct
from pathlib import Path

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from engine.aggregates.container.state import ContainerState
from engine.aggregates.values.container.config import HostConfig, LogConfig
from engine.aggregates.values.logging.files import log_file
from replay.log.last_output import last_output

KEY = "4f" * 32
ALWAYS = 1 << 62


def written(root: Path, kind: str, data: bytes) -> ContainerState:
    """A container with such a log."""
    state = ContainerState(container_id=KEY, host=HostConfig(log_config=LogConfig(type=kind)))
    file = log_file(kind, cached=False, folder=str(root / "containers" / KEY), container_id=KEY)
    assert file is not None
    Path(file.path).parent.mkdir(parents=True, exist_ok=True)
    Path(file.path).write_bytes(data)
    return state


def entry(text: bytes, time_ns: int) -> bytes:
    """One of a `local` log."""
    number = bytearray()
    while time_ns >= 0x80:
        number.append(time_ns & 0x7F | 0x80)
        time_ns >>= 7
    message = b"\x10" + bytes(number) + bytes([time_ns]) + b"\x1a" + bytes([len(text)]) + text
    return struct.pack(">I", len(message)) + message + struct.pack(">I", len(message))


def test_the_last_lines_before_a_time_are_returned_once_each(tmp_path: Path) -> None:
    lines = b"".join(entry(text, time) for text, time in ((b"one", 1), (b"two", 2), (b"two", 3), (b"late", 10**12)))
    assert last_output(tmp_path, written(tmp_path, "local", lines), until_ns=5, count=3) == ("one", "two")


@pytest.mark.parametrize("kind", ["json-file", "local"])
@settings(suppress_health_check=[HealthCheck.function_scoped_fixture], max_examples=200)
@given(
    data=st.one_of(
        st.binary(max_size=400),
        st.binary(max_size=60).map(lambda text: struct.pack(">I", len(text)) + text + struct.pack(">I", len(text))),
        st.text(max_size=60).map(lambda text: b'{"log":"' + text.encode(errors="replace") + b'","time":"x"}\n'),
    )
)
def test_arbitrary_bytes_in_a_log_file_raise_no_error(tmp_path: Path, kind: str, data: bytes) -> None:
    lines = last_output(tmp_path, written(tmp_path, kind, data), until_ns=ALWAYS, count=3)
    assert len(lines) <= 3


@pytest.mark.parametrize(
    "message",
    [b"\x10" + b"\xff" * 60_000, b"\x10" + b"\xff" * 12 + b"\x01\x1a\x01x", b"\x10" + b"\xff" * 8 + b"\x7f\x1a\x01x"],
)
def test_an_impossible_timestamp_raises_no_error(tmp_path: Path, message: bytes) -> None:
    size = struct.pack(">I", len(message))
    state = written(tmp_path, "local", size + message + size)
    assert last_output(tmp_path, state, until_ns=1, count=3) == ()


def test_a_progress_bar_does_not_hide_the_error_that_follows_it(tmp_path: Path) -> None:
    state = written(tmp_path, "local", entry(b"10%\r20%\rno space left\r", 1))
    assert last_output(tmp_path, state, until_ns=5, count=3) == ("no space left",)
