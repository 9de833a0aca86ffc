"""Prepares files for tracer.py, and converts what it has recorded to the data of coverage.py.

Each source file has a table with one byte for each possible jump. The row is the line that is left, or 0 at the start
of a function. The column is the next line; in the right half it is the first line of the function that returns.
"""

import ast
import dis
import marshal
from collections.abc import Iterable
from pathlib import Path

TRACER = Path(__file__).with_name("tracer.py")

Arc = tuple[int, int]
"""Two line numbers. A negative one stands for entering or leaving a function."""


class Jumps:
    """The tables of some source files, in a sparse file in `folder`."""

    def __init__(self, folder: Path, sources: Iterable[Path]) -> None:
        self._folder = folder
        self._tables: dict[str, tuple[int, int]] = {}
        """The offset and the number of rows, by path."""
        offset = 0
        for source in sources:
            size = source.read_bytes().count(b"\n") + 2
            self._tables[str(source)] = (offset, size)
            offset += 2 * size * size
        return_opcodes = {opcode for name, opcode in dis.opmap.items() if name in ("RETURN_VALUE", "RETURN_CONST")}
        (folder / "layout").write_bytes(marshal.dumps((self._tables, return_opcodes)))
        with (folder / "jumps").open("wb") as file:
            file.truncate(offset)
        (folder / "jumps").chmod(0o666)  # A rootless engine runs as another user.

    def start_in(self, module: Path, *, threads: bool) -> None:
        """Change a module so that it first starts the tracer, unless that runs already. No line gets a new number."""
        program = f"{TRACER.read_text()}\nstart({str(self._folder)!r}, {threads})"
        statement = f"; __import__('sys').gettrace() or exec({program!r}, {{}})"
        source = module.read_text()
        body = ast.parse(source).body
        lines = source.splitlines() or ["pass"]
        lines[body[0].end_lineno - 1 if body else 0] += statement  # The docstring must stay first.
        module.write_text("\n".join(lines) + "\n")

    def arcs(self) -> dict[Path, list[Arc]]:
        """Return the jumps that any process has made."""
        arcs: dict[Path, list[Arc]] = {}
        with (self._folder / "jumps").open("rb") as file:
            for source, (_, size) in self._tables.items():
                table = file.read(2 * size * size)
                arcs[Path(source)] = found = []
                index = -1
                while (index := table.find(1, index + 1)) >= 0:
                    row, column = divmod(index, 2 * size)
                    found.append((row or -1, column if column < size else size - column))
        return arcs
