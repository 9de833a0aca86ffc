"""Finds the expressions that put a value into a shell command without `engine.lib.shell`."""

import ast
import re
from collections.abc import Iterator

VALUE = "\0"
"""Stands for each value in the outline of a text."""

_PLACEHOLDER = re.compile(r"\{[\w.]*(?:![rsa])?(?::[^{}\s]*)?\}|%(?:\(\w+\))?[sdr]")
_OWN_PROGRAMS = "docker|ishmaeld|replay|restic"
_HOST_PROGRAMS = (
    "apt|apt-get|cat|cd|chattr|chmod|chown|cp|curl|diff|dnf|firewall-cmd|git|ip6?tables|journalctl|kill|ln|loginctl|ls"
    "|modprobe|mv|nft|rm|rmdir|setcap|sudo|systemctl|tar|ufw|umount|usermod"
)
_WORDS_OF_PROSE = "and|cannot|ended|goes|has|is|noted|of|to|was"
_ARGUMENTS = rf"(?:(?!(?:{_WORDS_OF_PROSE}) )\S*[^\s.,:;] +)*\S*{VALUE}"
_START = r"(?:^|[:;] |  |\n|\b(?:[Rr]un|[Uu]se|[Tt]ry|with) )"
_OPTION = r"--?[a-z][\w-]*"
_COMMAND_IN_PROSE = re.compile(
    "|".join(
        (
            rf"(?<![\w/.-])(?:{_OWN_PROGRAMS}) +{_ARGUMENTS}",
            rf"{_START}(?:{_HOST_PROGRAMS}) +{_ARGUMENTS}",
            # Docker's messages name the system calls `mkdir` and `mount`, and then have a colon.
            rf"{_START}(?:mkdir|mount|sysctl|ip) +(?:{_OPTION} {_ARGUMENTS}|[\w.]+={VALUE})",
            rf"\b(?:[Aa]dd|[Uu]se|[Pp]ass) {_OPTION}[ =]\S*{VALUE}",
            rf"^ ?{_OPTION} \S*{VALUE}\S* ?$",
            rf"^{VALUE} (?:[a-z]+ ){{0,2}}{_OPTION}",
            rf"{VALUE}.* (?:&&|\|\|) | (?:&&|\|\|) .*{VALUE}",
        )
    )
)
_COMMAND_IN_BACKTICKS = re.compile(r"\S*[^\s:] ")
"""Several words. `key: value` is YAML."""


def unquoted_commands(tree: ast.Module) -> Iterator[ast.expr]:
    """Yield the expressions that build a command in another way, or that use a template as if it were a text."""
    templates = _names_of_templates(tree)
    skipped = {node.value for node in ast.walk(tree) if isinstance(node, ast.Expr)}  # docstrings
    skipped = {node for node in skipped if isinstance(node, ast.Constant)}
    rendered = set(_arguments_of(tree, "shell.message"))
    for node in ast.walk(tree):
        if not isinstance(node, ast.expr) or node in skipped:
            continue
        if isinstance(node, ast.JoinedStr | ast.TemplateStr):
            skipped.update(node.values)
        if isinstance(node, ast.TemplateStr):
            if node in rendered and _has_command_in_prose(_outline_of_parts(node.values)):
                yield node
        elif isinstance(node, ast.FormattedValue):
            continue
        elif _has_command(_outline(node)) or _formats_a_template(node, templates):
            skipped.update(inner for inner in ast.walk(node) if isinstance(inner, ast.expr))
            yield node


def quotes_with_shlex(tree: ast.Module) -> bool:
    """Whether a module uses `shlex.quote` or `shlex.join`, under any name."""
    for node in ast.walk(tree):
        match node:
            case ast.Attribute(value=ast.Name(id="shlex"), attr="quote" | "join") | ast.ImportFrom(module="shlex"):
                return True
            case ast.alias(name="shlex", asname=str()):
                return True
    return False


def _has_command(outline: str) -> bool:
    in_backticks = outline.split("`")[1::2]
    return _has_command_in_prose(outline) or any(
        VALUE in span and _COMMAND_IN_BACKTICKS.match(span) for span in in_backticks
    )


def _has_command_in_prose(outline: str) -> bool:
    return VALUE in outline and any(_COMMAND_IN_PROSE.search(span) for span in outline.split("`")[::2])


def _outline(node: ast.expr) -> str:
    """Return the text that an expression builds, with VALUE for all that is not literal."""
    match node:
        case ast.Constant(value=str(text)):
            return _PLACEHOLDER.sub(VALUE, text)  # for `format`, `%` and loggers, also where they are applied later
        case ast.JoinedStr(values=parts):
            return _outline_of_parts(parts)
        case ast.BinOp(op=ast.Add(), left=left, right=right):
            return _outline(left) + _outline(right)
        case ast.Call(func=ast.Attribute(value=ast.Constant(value=str(separator)), attr="join"), args=[items]):
            if isinstance(items, ast.List | ast.Tuple):
                return separator.join(map(_outline, items.elts))
            return VALUE + separator + VALUE
    return VALUE


def _outline_of_parts(parts: list[ast.expr]) -> str:
    return "".join(str(part.value) if isinstance(part, ast.Constant) else VALUE for part in parts)


def _arguments_of(tree: ast.Module, function: str) -> Iterator[ast.expr]:
    for node in ast.walk(tree):
        if isinstance(node, ast.Call) and isinstance(node.func, ast.Attribute) and ast.unparse(node.func) == function:
            yield from node.args


def _names_of_templates(tree: ast.Module) -> set[str]:
    """Return the module's constants that are templates."""
    return {
        ast.unparse(node.targets[0])
        for node in tree.body
        if isinstance(node, ast.Assign) and isinstance(node.value, ast.TemplateStr)
    }


def _formats_a_template(node: ast.expr, templates: set[str]) -> bool:
    """Whether an f-string would show the `repr` of a template."""
    return isinstance(node, ast.JoinedStr) and any(
        isinstance(part.value, ast.TemplateStr) or (isinstance(part.value, ast.Name) and part.value.id in templates)
        for part in node.values
        if isinstance(part, ast.FormattedValue)
    )
