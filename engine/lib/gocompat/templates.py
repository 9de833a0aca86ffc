"""Go's text/template, for the tags of logs and for the settings, secrets and configs of tasks.

Supported: text, `{{ }}` with trim markers, fields, methods, functions, pipes, parentheses, literals, variables, `if`,
`with`, `range` with `break` and `continue`, and named templates. Error messages are Go's.
A template's size, depth and work are limited. Pure.
"""

import enum
import itertools
from collections import ChainMap
from collections.abc import Callable, Generator, Iterable, Mapping, MutableMapping, Sequence, Sized
from typing import NamedTuple

from engine.lib.gocompat import regexp
from engine.lib.gocompat.template_functions import BUILTINS, printed

ACTIONS_MAX, ACTION_LENGTH_MAX = 4096, 4096
DEPTH_MAX = 32
"""The nesting depth of blocks in the text, and of parentheses."""
RUN_DEPTH_MAX = 100
"""The nesting depth of blocks and of calls of named templates together."""
STEPS_MAX = 50_000
"""Tokens that are evaluated, and turns of loops."""
_HEAD = regexp.compile(
    r"\s*(?P<otherwise>else\b\s*)?(?P<keyword>(?:if|with|range|end)\b)?"
    r"(?:\s*(?P<names>\$\w*(?:\s*,\s*\$\w*)?)\s*(?P<sign>:?=))?"
)
_NAMING = regexp.compile(r"""\s*(?P<keyword>define|template|block)\b\s*(?P<name>"(?:\\.|[^"\\])*"|`[^`]*`)?""")
_COMMENT = r"/\*(?:[^*]|\*+[^*/])*\*+/"
_ACTION = regexp.compile(
    r"(?s)\{\{(?P<left>- )?"
    rf"""(?P<body>(?:{_COMMENT}|"(?:\\.|[^"\\])*"|`[^`]*`|[^"`])*?)"""
    r"(?P<right> -)?\}\}"
)
_TOKEN = regexp.compile(
    r"""\s*(?:(?P<string>"(?:\\.|[^"\\])*"|`[^`]*`)|(?P<number>[+-]?\d+(?:\.\d+)?)|(?P<fields>(?:\.[A-Za-z_]\w*)+)"""
    r"""|(?P<name>[A-Za-z_]\w*)|(?P<variable>\$\w*(?:\.[A-Za-z_]\w*)*)|(?P<mark>[|().,]))"""
)
_TOKEN_KINDS = ("string", "number", "fields", "name", "variable", "mark")
_DIGITS_MAX = 19
Call = Callable[..., object]


class TemplateError(ValueError):
    """The template cannot be parsed or executed. The message is Go's."""


class Allowance:
    """What templates may still spend.

    Attributes:
        length: Characters of output, and of the arguments and results of functions.
        steps: Tokens that are evaluated, and iterations of loops.
    """

    def __init__(self, length: int = 1 << 20, steps: int = STEPS_MAX) -> None:
        self.length = length
        self.steps = steps


class _Scope(NamedTuple):
    """The values that an action sees. `root` has the fields that the whole template was given."""

    root: object
    dot: object
    variables: ChainMap[str, object]
    allowance: Allowance
    depth: int = 0

    def inner(self, dot: object) -> _Scope:
        return _Scope(self.root, dot, self.variables.new_child(), self.allowance, self.depth + 1)


class _Block(NamedTuple):
    """The text from `if`, `with`, `range`, `define` or `block` to `end`.

    Attributes:
        branches: The branches, each with its condition, which is None for `else` and for the body of a definition.
        defines: The name after `define` or `block`.
    """

    branches: list[tuple[_Action | None, list[_Part]]]
    defines: str | None = None


class _Inclusion(NamedTuple):
    """`{{template "name" argument}}`."""

    name: str
    argument: _Action | None
    line: int
    column: int


class _Jump(enum.Enum):
    BREAK = "break"
    CONTINUE = "continue"


_Output = Generator[str, None, _Jump | None]
"""Yields text, and returns the jump that has ended it early."""


class Template:
    """A parsed template.

    Args:
        name: The template's name in error messages.
        text: The template's source.
        functions: The functions that it may call, besides Go's own.
        type_name: The Go type of its fields, for error messages.

    Raises:
        TemplateError: The text is invalid or exceeds a limit.
    """

    def __init__(self, name: str, text: str, functions: Mapping[str, Call], *, type_name: str) -> None:
        self._name = name
        self._functions = {**BUILTINS, **functions}
        self._type_name = type_name
        self._parts: list[_Part] = []
        self._open: list[_Block] = []
        self._named: dict[str, list[_Part]] = {}
        self._defined: set[str] = set()
        self.tokens_left = STEPS_MAX
        self._parse(text)
        self._define(name, self._parts, 1)

    def _parse(self, text: str) -> None:
        position = 0
        trim = False
        line = 1
        line_start = 0
        actions = itertools.count(1)
        while (start := text.find("{{", position)) >= 0:
            match = _ACTION.match(text[start : start + ACTION_LENGTH_MAX])
            if match is None or _is_open_comment(match["body"]):
                break
            if next(actions) > ACTIONS_MAX:
                raise self.error_at(line, f"more than {ACTIONS_MAX} actions")
            line += text.count("\n", position, start)
            line_start = text.rfind("\n", position, start) + 1 or line_start
            before = text[position:start]
            before = before.lstrip() if trim else before
            self._add(before.rstrip() if match["left"] else before)
            position = start + match.end()
            trim = bool(match["right"])
            if not match["body"].strip().startswith("/*"):
                self._parse_action(match["body"], line, start + match.start("body") - line_start)
            line += match["body"].count("\n")
        rest = text[position:]
        if "{{" in rest:
            raise TemplateError(f"template: {self._name}:{text.count(chr(10)) + 1}: unclosed action")
        if self._open:
            raise self.error_at(line, "unexpected EOF")
        self._add(rest.lstrip() if trim else rest)

    def _add(self, part: _Part) -> None:
        (self._open[-1].branches[-1][1] if self._open else self._parts).append(part)

    def _parse_action(self, body: str, line: int, column: int) -> None:
        head = _HEAD.match(body)
        assert head is not None, "all its parts are optional"
        word = body.strip()
        is_open = bool(self._open) and (word == "end" or self._open[-1].branches[-1][0] is not None)
        if (head["otherwise"] or word == "end") and not is_open:
            raise self.error_at(line, "unexpected {{end}}" if word == "end" else "unexpected {{else}}")
        if naming := _NAMING.match(body):
            self._parse_naming(naming, line, column)
        elif word in ("break", "continue"):
            self._parse_jump(word, line)
        elif word == "end":
            if (block := self._open.pop()).defines is not None:
                self._define(block.defines, block.branches[0][1], line)
        elif word == "else":
            self._open[-1].branches.append((None, []))
        elif head["keyword"] == "end" or (head["otherwise"] and not head["keyword"]):
            raise self.error_at(line, f"unexpected {body[head.end() :].strip()!r} in {word.split()[0]}")
        elif head["otherwise"]:
            self._open[-1].branches.append((_Action(self, head, line, column), []))
        elif not head["keyword"]:
            self._add(_Action(self, head, line, column))
        else:
            self._add(block := _Block([(_Action(self, head, line, column), [])]))
            self._open.append(block)
        if len(self._open) > DEPTH_MAX:
            raise self.error_at(line, f"more than {DEPTH_MAX} nested blocks")

    def _parse_naming(self, naming: regexp.Match, line: int, column: int) -> None:
        keyword = naming["keyword"]
        rest = naming.string[naming.end() :].strip()
        head = _HEAD.match(naming.string, naming.end())
        assert head is not None, "all its parts are optional"
        if not naming["name"] or head[0].strip() or (rest and keyword == "define"):
            raise self.error_at(line, f"unexpected {rest or '}}'!r} in {keyword} clause")
        name = _unquoted(naming["name"])
        if keyword != "define":
            argument = _Action(self, head, line, column) if rest or keyword == "block" else None
            self._add(_Inclusion(name, argument, line, column + naming.start("name")))
        elif self._open:
            raise self.error_at(line, "unexpected <define> in command")
        if keyword != "template":
            self._open.append(_Block([(None, [])], name))

    def _parse_jump(self, word: str, line: int) -> None:
        around = itertools.takewhile(lambda block: block.defines is None, reversed(self._open))
        if not any((action := block.branches[-1][0]) and action.keyword == "range" for block in around):
            raise self.error_at(line, f"{{{{{word}}}}} outside {{{{range}}}}")
        self._add(_Jump(word))

    def _define(self, name: str, parts: list[_Part], line: int) -> None:
        # A definition of only white space gives way to another.
        if _is_blank(parts):
            self._named.setdefault(name, parts)
        elif name not in self._defined:
            self._defined.add(name)
            self._named[name] = parts
        else:
            raise self.error_at(line, f'template: multiple definition of template "{name}"')

    def execute(self, fields: Mapping[str, object], allowance: Allowance | None = None) -> str:
        """Return the template's output.

        Args:
            fields: The values of `.Field`. A callable is a method.
            allowance: A limit that several templates share.

        Raises:
            TemplateError: A field is missing, a call failed, or the allowance is used up.
        """
        scope = _Scope(fields, fields, ChainMap({"$": fields}), allowance or Allowance())
        return "".join(self._run(self._named[self._name], scope))

    def _run(self, parts: Sequence[_Part], scope: _Scope) -> _Output:
        if scope.depth > RUN_DEPTH_MAX:
            raise self.error_at(1, f"exceeded maximum template depth ({RUN_DEPTH_MAX})")
        for part in parts:
            if isinstance(part, _Jump):
                return part
            if isinstance(part, _Block):
                if jump := (yield from self._run_block(part, scope.inner(scope.dot))):
                    return jump
            elif isinstance(part, _Inclusion):
                yield from self._include(part, scope)
            elif isinstance(part, _Action) and part.names:
                part.bind(scope, part.value(scope))
            else:
                text = part if isinstance(part, str) else printed(part.value(scope))
                self.spend(scope, 1, len(text))
                yield text
        return None

    def _include(self, inclusion: _Inclusion, scope: _Scope) -> _Output:
        # A named template sees none of its caller's variables.
        name, argument, line, column = inclusion
        if name not in self._named:
            raise self.execution_error(line, column, f'{{{{template "{name}"}}}}', f'template "{name}" not defined')
        dot = argument.value(scope) if argument else None
        return self._run(self._named[name], scope.inner(dot)._replace(variables=ChainMap({"$": dot})))

    def _run_block(self, block: _Block, scope: _Scope) -> _Output:
        for action, parts in block.branches:
            if action is None:
                return (yield from self._run(parts, scope))
            value = action.value(scope)
            if action.keyword == "range":
                self.spend(scope, len(value) if isinstance(value, Mapping) else 0)  # It is sorted, also for one turn.
                for key, item in action.elements(value):
                    action.bind(scope, key, item)
                    if (yield from self._run(parts, scope.inner(item))) is _Jump.BREAK:
                        break
                if value:
                    return None
            else:
                action.bind(scope, value)
                if value:
                    return (yield from self._run(parts, scope.inner(value if action.keyword == "with" else scope.dot)))
        return None

    def spend(self, scope: _Scope, steps: int, length: int = 0) -> None:
        allowance = scope.allowance
        allowance.steps, allowance.length = allowance.steps - steps, allowance.length - length
        if allowance.length < 0 or allowance.steps < 0:
            raise self.error_at(1, "the result is too long" if allowance.length < 0 else "too many steps")

    def error_at(self, line: int, message: str) -> TemplateError:
        return TemplateError(f"template: {self._name}:{line}: {message}")

    def execution_error(self, line: int, column: int, at: str, message: str) -> TemplateError:
        return TemplateError(f'template: {self._name}:{line}:{column}: executing "{self._name}" at <{at}>: {message}')

    def function(self, name: str, line: int) -> Call:
        if name not in self._functions:
            raise self.error_at(line, f'function "{name}" not defined')
        return self._functions[name]

    def field(self, owner: object, name: str, *, top: bool) -> object:
        """Return a field of a value, or raise KeyError with Go's message."""
        if owner is None:
            return None
        if isinstance(owner, Mapping):
            if name in owner:
                return owner[name]
            if not top:
                return None  # Go prints <no value> for a missing key of a map.
        kind = self._type_name if top else "[]string" if isinstance(owner, list) else "string"
        raise KeyError(f"can't evaluate field {name} in type {kind}")


class _Action:
    """The text between `{{` and `}}`: tokens, checked when parsed and evaluated when executed."""

    def __init__(self, template: Template, head: regexp.Match, line: int, column: int) -> None:
        self._template = template
        self._line = line
        self._column = column
        self._tokens: list[tuple[str, str, int]] = []
        self.keyword, self.names = head["keyword"], regexp.findall(r"\$\w*", head["names"])
        self._declares = head["sign"] == ":="
        if len(self.names) > 1 and self.keyword != "range":
            raise template.error_at(line, "too many declarations in command")
        body = head.string
        position = head.end()
        while body[position:].strip():
            match = _TOKEN.match(body, position)
            if match is None:
                raise template.error_at(line, f"unexpected {body[position:].strip()[0]!r} in command")
            kind = next(filter(match.has, _TOKEN_KINDS))
            if kind == "number" and len(match[kind].lstrip("+-").partition(".")[0]) > _DIGITS_MAX:
                raise template.error_at(line, f"unexpected {match[kind][0]!r} in command")
            self._tokens.append((kind, match[kind], match.start(kind)))
            position = match.end()
        if not self._tokens:
            raise template.error_at(line, "missing value for command")
        template.tokens_left -= len(self._tokens)
        if template.tokens_left < 0 or sum(word == "(" for _, word, _ in self._tokens) > DEPTH_MAX:
            raise template.error_at(line, "too many words or parentheses")
        self._strings = {word: _unquoted(word) for kind, word, _ in self._tokens if kind == "string"}
        for kind, word, _ in self._tokens:
            if kind == "name" and word not in ("true", "false", "nil"):
                template.function(word, line)
        self._position = 0

    def bind(self, scope: _Scope, *values: object) -> None:
        """Give the last of the values to the action's variables."""
        for name, value in zip(reversed(self.names), reversed(values), strict=False):
            (scope.variables if self._declares else self._variables_with(scope, name))[name] = value

    def _variables_with(self, scope: _Scope, name: str) -> MutableMapping[str, object]:
        for variables in scope.variables.maps:
            if name in variables:
                return variables
        raise self._template.error_at(self._line, f'undefined variable "{name}"')

    def elements(self, value: object) -> Iterable[tuple[object, object]]:
        if isinstance(value, Mapping):
            return sorted(value.items())
        if isinstance(value, list | None):
            return enumerate(value or ())
        if type(value) is int:
            return enumerate(range(value))
        raise self._execution_error(*self._tokens[0][1:], f"range can't iterate over a {type(value).__name__}")

    def value(self, scope: _Scope) -> object:
        self._template.spend(scope, len(self._tokens))
        self._position = 0
        result = self._pipeline(scope)
        if self._position < len(self._tokens):
            raise self._template.error_at(self._line, f"unexpected {self._tokens[self._position][1]!r} in command")
        return result

    def _pipeline(self, scope: _Scope) -> object:
        value = self._command(scope, ())
        while self._peek() == "|":
            self._position += 1
            value = self._command(scope, (value,))
        return value

    def _peek(self) -> str:
        return self._tokens[self._position][1] if self._position < len(self._tokens) else ""

    def _command(self, scope: _Scope, piped: tuple[object, ...]) -> object:
        _, word, offset = self._tokens[self._position] if self._position < len(self._tokens) else ("", "", 0)
        callee = self._operand(scope)
        arguments: list[object] = []
        while self._peek() not in ("", "|", ")"):
            operand = self._operand(scope)
            arguments.append(self._call(scope, operand, (), word, offset) if callable(operand) else operand)
        if not callable(callee):
            if arguments or piped:
                raise self._execution_error(word, offset, f"can't give argument to non-function {word}")
            return callee
        return self._call(scope, callee, (*arguments, *piped), word, offset)

    def _call(self, scope: _Scope, callee: Call, arguments: Sequence[object], word: str, offset: int) -> object:
        self._template.spend(scope, 0, sum(len(argument) for argument in arguments if isinstance(argument, Sized)))
        try:
            result = callee(*arguments)
        except (TypeError, ValueError, LookupError, OverflowError, AttributeError) as error:
            raise self._execution_error(word, offset, f"error calling {word.lstrip('.')}: {error}") from error
        self._template.spend(scope, 0, len(result) if isinstance(result, Sized) else 0)
        return result

    def _operand(self, scope: _Scope) -> object:
        if self._position >= len(self._tokens):
            raise self._template.error_at(self._line, "missing value for command")
        kind, word, offset = self._tokens[self._position]
        self._position += 1
        match kind:
            case "string":
                value: object = self._strings[word]
            case "number":
                value = float(word) if "." in word else int(word)
            case "name":
                if word in ("true", "false", "nil"):
                    return {"true": True, "false": False, "nil": None}[word]
                return self._template.function(word, self._line)
            case "variable":
                name, dot, chain = word.partition(".")
                variable = self._variables_with(scope, name)[name]
                return self._chain(variable, dot + chain, offset, top=variable is scope.root) if dot else variable
            case "fields":
                return self._chain(scope.dot, word, offset, top=scope.dot is scope.root)
            case _:
                if word == ".":
                    return scope.dot
                if word != "(":
                    raise self._template.error_at(self._line, f"unexpected {word!r} in operand")
                value = self._pipeline(scope)
                if self._peek() != ")":
                    raise self._template.error_at(self._line, "unclosed left paren")
                self._position += 1
        if word == "(" and self._is_at_attached_fields():
            _, chain, chain_offset = self._tokens[self._position]
            self._position += 1
            return self._chain(value, chain, chain_offset, top=False)
        return value

    def _is_at_attached_fields(self) -> bool:
        """Whether fields follow a `)` directly, as in `(x).Name`. In `(x) .Name` they are the next argument."""
        if self._position >= len(self._tokens):
            return False
        _, _, parenthesis_offset = self._tokens[self._position - 1]
        kind, _, offset = self._tokens[self._position]
        return kind == "fields" and offset == parenthesis_offset + 1

    def _chain(self, owner: object, chain: str, offset: int, *, top: bool) -> object:
        for number, name in enumerate(chain[1:].split(".")):
            owner = owner() if callable(owner) else owner
            try:
                owner = self._template.field(owner, name, top=top and not number)
            except KeyError as error:
                raise self._execution_error(chain, offset, str(error.args[0])) from error
        return owner

    def _execution_error(self, at: str, offset: int, message: str) -> TemplateError:
        return self._template.execution_error(self._line, self._column + offset, at, message)


_Part = str | _Action | _Block | _Inclusion | _Jump


def _is_open_comment(body: str) -> bool:
    return body.lstrip().startswith("/*") and "*/" not in body


def _is_blank(parts: Iterable[_Part]) -> bool:
    return all(isinstance(part, str) and (not part or part.isspace()) for part in parts)


def _unquoted(word: str) -> str:
    text = word[1:-1]
    if word[0] == "`":
        return text
    return "\\".join(
        piece.replace("\\n", "\n").replace("\\t", "\t").replace("\\r", "\r").replace("\\", "")
        for piece in text.split("\\\\")
    )
