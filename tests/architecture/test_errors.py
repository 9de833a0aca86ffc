"""Errors are told apart by their type or kind, so that a message can be reworded without changing what happens."""

import ast
import re

from engine.aggregates.image import transfer
from engine.aggregates.swarm import node, task
from engine.aggregates.system import refusal
from engine.aggregates.values.network import endpoints
from tests.architecture.imports import modules

ERROR_TEXT = re.compile(r"(\w+\.)*(error|reason|\w+\.message|str\(\w+\))(\.lower\(\))?")
READ_FOREIGN_TEXT = {
    "engine.api.http.json_bodies",  # msgspec
    "engine.cli.plugins.backup.places",  # restic
    "engine.drivers.linux.storage.tasks.git",
    "engine.drivers.registry.errors",  # OpenSSL
    "engine.lib.gocompat.regexp",  # RE2
}
READ_STORED_TEXT = {
    "engine.daemon.monitoring.metrics",
    "replay.explain.container.start_error_sentences",
    "replay.explain.swarm.tasks",
    "replay.output.refusal_sentences",
}
"""The log has only the text of these errors. They look for Docker's words, or for a constant that is tested below."""


def searched_by(expression: ast.AST) -> list[ast.expr]:
    """Return the operands in which an expression looks for a text."""
    match expression:
        case ast.Compare(ops=[ast.In() | ast.NotIn()], comparators=operands):
            return operands
        case ast.Call(func=ast.Attribute(value=text, attr="startswith" | "endswith" | "removeprefix" | "removesuffix")):
            return [text]
        case ast.Call(func=ast.Attribute(attr="match" | "fullmatch" | "search"), args=operands):
            return operands
    return []


def test_only_the_listed_modules_search_the_text_of_an_error() -> None:
    searching = {
        name
        for name, path in modules().items()
        for expression in ast.walk(ast.parse(path.read_text()))
        for operand in searched_by(expression)
        if ERROR_TEXT.fullmatch(ast.unparse(operand))
    }
    assert searching == READ_FOREIGN_TEXT | READ_STORED_TEXT


def test_texts_that_are_recognized_in_existing_logs_keep_their_wording() -> None:
    assert node.STOPPED == "the node has stopped"
    assert node.LEFT == "the node has left the swarm"
    assert node.SILENT == "heartbeat failure"
    assert node.NO_ASSIGNMENTS == "it reaches no manager that can tell it its tasks"
    assert node.STRANDED == "its host no longer has the address that it advertises"
    assert node.DISK_FULL == "it cannot write to its disk: no space left on device"
    assert task.ABOUT_NODE == "its node"
    assert transfer.CANCELLED == "cancelled by the client"
    assert refusal.DENIED == "authorization denied: "
    assert endpoints.NO_BRIDGE == "network {} has no bridge"


def test_a_context_manager_does_not_wrap_the_errors_of_its_block() -> None:
    """A `yield` in a plain nursery turns a DriverError into a group, which its caller reports as an internal error."""
    wrapping = {
        function.name
        for path in modules().values()
        if "open_nursery" in (source := path.read_text())
        for function in ast.walk(ast.parse(source))
        if isinstance(function, ast.AsyncFunctionDef)
        for block in ast.walk(function)
        if isinstance(block, ast.AsyncWith) and "trio.open_nursery()" in map(ast.unparse, _managers(block))
        if any(isinstance(node, ast.Yield) for node in ast.walk(block))
    }
    assert wrapping == {"background_nursery", "running", "running_service"}, "only the engine's services may"


def _managers(block: ast.AsyncWith) -> list[ast.expr]:
    return [item.context_expr for item in block.items]
