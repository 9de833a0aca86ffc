"""The generated protobuf modules are those of the .proto files."""

from pathlib import Path

from scripts.generate_proto import PROTO, ROOT, generate


def test_the_generated_modules_are_current(tmp_path: Path) -> None:
    generate(tmp_path)
    expected, committed = (
        {path.name: path.read_text() for path in (root / PROTO).glob("*_pb2.py*")} for root in (tmp_path, ROOT)
    )
    assert committed == expected, "run `python -m scripts.generate_proto`"
