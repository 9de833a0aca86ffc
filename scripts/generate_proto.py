"""Generates the modules and stubs of engine/lib/rpc/proto from its .proto files: `python -m scripts.generate_proto`."""

import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).parents[1]
PROTO = Path("engine/lib/rpc/proto")


def generate(destination: Path) -> None:
    """Write the files below `destination`, at the same paths as in the project."""
    sources = sorted(str(path.relative_to(ROOT)) for path in (ROOT / PROTO).glob("*.proto"))
    plugin = Path(sys.executable).with_name("protoc-gen-mypy")
    options = [f"--plugin={plugin}", f"--python_out={destination}", f"--mypy_out=quiet:{destination}"]
    subprocess.run([sys.executable, "-m", "grpc_tools.protoc", "-I.", *options, *sources], cwd=ROOT, check=True)


if __name__ == "__main__":
    generate(ROOT)
