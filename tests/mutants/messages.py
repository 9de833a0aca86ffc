"""Recognises the mutants that only change the words of a message. A test for each would merely repeat its text."""

import re

import libcst

_PROSE = re.compile(r"[A-Za-z]{2}[:,.;]? \S|\S [a-z]{2}")
_SQL = re.compile(r"\b(?:SELECT|INSERT|UPDATE|DELETE|CREATE|DROP|PRAGMA|BEGIN|WHERE|ORDER BY|AND|IN|LIMIT)\b")
_READERS_OF_TEXT = frozenset(
    "startswith endswith removeprefix removesuffix split partition replace execute executemany compile strftime".split()
)
_String = libcst.SimpleString | libcst.FormattedString | libcst.ConcatenatedString


class Messages(libcst.CSTVisitor):
    """The messages of a module: strings of several words, except SQL and those that are compared or searched for.

    Attributes:
        strings: The whole messages.
    """

    def __init__(self, module: libcst.Module) -> None:
        super().__init__()
        self.strings: set[libcst.CSTNode] = set()
        self._nodes: set[libcst.CSTNode] = set()
        module.visit(self)

    def on_visit(self, node: libcst.CSTNode) -> bool:
        if isinstance(node, _String):
            text = _literal_text(node)
            if _PROSE.search(text) and not _SQL.search(text):
                self.strings.add(node)
                self._add_with_children(node)
            return False
        if isinstance(node, libcst.Call) and isinstance(node.func, libcst.Attribute):
            return node.func.attr.value not in _READERS_OF_TEXT
        return not isinstance(node, libcst.Comparison | libcst.Subscript | libcst.MatchValue)

    def is_only_change(self, original: libcst.CSTNode, mutated: libcst.CSTNode) -> bool:
        """Return whether a mutation is inside a message, or replaces a message that is an argument of a call."""
        if original in self._nodes:
            return True
        if not isinstance(original, libcst.Call) or not isinstance(mutated, libcst.Call):
            return False
        if len(original.args) != len(mutated.args) or not original.func.deep_equals(mutated.func):
            return False
        changed = [old.value for old, new in zip(original.args, mutated.args, strict=True) if not old.deep_equals(new)]
        return bool(changed) and self.strings.issuperset(changed)

    def _add_with_children(self, node: libcst.CSTNode) -> None:
        self._nodes.add(node)
        for child in node.children:
            self._add_with_children(child)


def _literal_text(node: libcst.CSTNode) -> str:
    """Return the text of a string, with `{}` for each expression in it."""
    match node:
        case libcst.SimpleString():
            return "" if "b" in node.prefix or "r" in node.prefix else node.raw_value
        case libcst.ConcatenatedString():
            return _literal_text(node.left) + _literal_text(node.right)
        case libcst.FormattedString():
            return "".join(map(_literal_text, node.parts))
        case libcst.FormattedStringText():
            return node.value
    return "{}"
