"""Joined frames mean what the frames meant, however the stream is cut."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from engine.lib.rpc.frame_joining import Joiner

HEADS = [bytes((kind, flags, 0, 0, 0, stream)) for kind, flags, stream in ((0, 0, 1), (0, 0, 3), (0, 1, 1), (1, 0, 1))]
FRAMES = st.builds(
    lambda head, body: len(body).to_bytes(3) + head + body, st.sampled_from(HEADS), st.binary(max_size=9)
)


def meaning(frames: list[bytes]) -> list[object]:
    """Each byte of plain data with its stream, and the other frames."""
    return [
        piece
        for frame in frames
        for piece in ([frame] if any(frame[3:5]) else [(frame[8], byte) for byte in frame[9:]])
    ]


@given(st.lists(FRAMES), st.integers(1, 200))
def test_only_plain_data_of_one_stream_is_joined(frames: list[bytes], step: int) -> None:
    joiner, data = Joiner(0), b"".join(frames)
    joined = [
        piece for start in range(0, len(data), step) for piece in joiner.frames(data[start : start + step], 16, 16)
    ]
    assert meaning(joined) == meaning(frames)
    assert all(int.from_bytes(frame[:3]) == len(frame) - 9 <= 16 for frame in joined)


def test_a_frame_that_is_too_large_is_not_awaited() -> None:
    with pytest.raises(ValueError, match="17 bytes"):
        list(Joiner(0).frames((17).to_bytes(3) + HEADS[0], 16, 16))
