"""Only three adapters use internals of libraries, and this file names what they rely on.

If a test here fails after an upgrade, read the library's change before raising its bound in pyproject.toml.
"""

import ast
import inspect
import sys
import textwrap
import tomllib
from importlib import metadata

import pytest
from hypercorn.protocol.h11 import H11Protocol
from hypercorn.protocol.http_stream import HTTPStream
from hypercorn.trio.task_group import TaskGroup
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name
from quart_trio.asgi import TrioASGIHTTPConnection

from tests.architecture.imports import ROOT
from tests.support.cpu_time import collector_paused

HYPERCORN_ADAPTER = "engine/api/http/protocols.py"
QUART_ADAPTER = "engine/api/http/app.py"
SIGSTORE_ADAPTER = "engine/drivers/linux/signatures/keyless.py"
PUBLIC_DESPITE_UNDERSCORE = {"_exit", "_replace", "_asdict", "_fields", "_make", "_Hash"}
"""Of the standard library and its type stubs."""
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]

Modules = dict[str, list[ast.AST]]


@pytest.fixture(scope="module")
def modules() -> Modules:
    """Return the nodes of each file. If these millions of objects stayed, garbage collections would take seconds."""
    files = [file for package in ("engine", "replay") for file in (ROOT / package).rglob("*.py")]
    with collector_paused():
        return {str(file.relative_to(ROOT)): list(ast.walk(ast.parse(file.read_text()))) for file in files}


def imports(nodes: list[ast.AST]) -> list[tuple[str, str]]:
    """Return the module and the bound name of each absolute import."""
    pairs = []
    for node in nodes:
        if isinstance(node, ast.Import):
            pairs += [(alias.name, alias.asname or alias.name.partition(".")[0]) for alias in node.names]
        elif isinstance(node, ast.ImportFrom) and not node.level:
            pairs += [(node.module or "", alias.asname or alias.name) for alias in node.names]
    return pairs


def is_library(module: str) -> bool:
    return module.partition(".")[0] not in {"engine", "replay", "supervisor", *sys.stdlib_module_names}


def parameters(function: object) -> str:
    return " ".join(inspect.signature(function).parameters)


def test_no_other_module_reads_private_names_of_libraries(modules: Modules) -> None:
    defined, used = set(PUBLIC_DESPITE_UNDERSCORE), set()
    for path, nodes in modules.items():
        if path.endswith("_pb2.py"):  # the library's own generator has written it
            continue
        for node in nodes:
            if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef):
                defined.add(node.name)
            elif isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store):
                defined.add(node.id)
            elif isinstance(node, ast.Attribute) and node.attr.startswith("_") and not node.attr.endswith("__"):
                if isinstance(node.ctx, ast.Store) and ast.unparse(node.value) == "self":
                    defined.add(node.attr)
                used.add((path, node.attr))
    assert {(path, name) for path, name in used if name not in defined} == {
        (HYPERCORN_ADAPTER, "_close_stream"),
        (QUART_ADAPTER, "_create_request_from_scope"),
        (SIGSTORE_ADAPTER, "_verify_set"),
    }


def test_no_other_module_imports_internals_of_libraries(modules: Modules) -> None:
    importers = {
        path
        for path, nodes in modules.items()
        for module, _ in imports(nodes)
        if (is_library(module) and "._" in module) or (module.startswith("hypercorn") and module != "hypercorn.typing")
    }
    assert importers == {HYPERCORN_ADAPTER}


def test_no_module_assigns_to_a_library(modules: Modules) -> None:
    for path, nodes in modules.items():
        foreign = {name for module, name in imports(nodes) if is_library(module)}
        for node in nodes:
            if isinstance(node, ast.Attribute | ast.Subscript) and isinstance(node.ctx, ast.Store):
                target = ast.unparse(node)
                assert target.partition(".")[0] not in foreign, f"{path} assigns to {target}"


def test_hypercorn_still_has_the_internals_that_the_adapter_uses() -> None:
    assert parameters(H11Protocol) == "app config context task_group connection_state ssl client server send"
    assert parameters(HTTPStream) == "app config context task_group ssl client server send stream_id"
    assert parameters(TaskGroup.spawn_app) == "self app config scope send"
    assert "self._nursery.start_soon(" in inspect.getsource(TaskGroup.spawn)
    event_loop = inspect.getsource(H11Protocol._handle_events)
    assert "await self._handle_events()" in inspect.getsource(H11Protocol.handle)
    assert "self.connection.next_event()" in event_loop
    assert "await self._check_protocol(event)" in event_loop
    assert "await self._create_stream(event)" in event_loop
    assert "await self.can_read.clear()" in event_loop
    assert "await self.can_read.set()" in inspect.getsource(H11Protocol._maybe_recycle)
    assert "await self._maybe_recycle()" in event_loop
    assert "self.stream = None" in inspect.getsource(H11Protocol._close_stream)
    assert "raise ClientDisconnectedError()" in inspect.getsource(HTTPStream.app_send)


def test_quart_still_has_the_internals_that_the_adapter_uses() -> None:
    assert parameters(TrioASGIHTTPConnection._create_request_from_scope) == "self send"
    assert parameters(TrioASGIHTTPConnection.handle_request) == "self nursery request send"


def test_sigstore_still_has_the_internals_that_the_adapter_uses() -> None:
    from sigstore.models import TransparencyLogEntry
    from sigstore.verify import Verifier

    assert parameters(TransparencyLogEntry._verify) == parameters(TransparencyLogEntry._verify_set) == "self keyring"
    assert parameters(TransparencyLogEntry) == "inner"
    assert "self._inner = inner" in inspect.getsource(TransparencyLogEntry.__init__)
    common_checks = inspect.getsource(Verifier._verify_common_signing_cert)
    assert "entry = bundle.log_entry" in common_checks
    assert "entry._verify(" in common_checks
    # The adapter replaces this method, so it would skip any check that is added to it.
    replaced = ast.walk(ast.parse(textwrap.dedent(inspect.getsource(TransparencyLogEntry._verify))))
    calls = {ast.unparse(node.func) for node in replaced if isinstance(node, ast.Call)}
    assert calls == {"verify_merkle_inclusion", "verify_checkpoint", "self._verify_set", "_logger.debug"}
    major, minor, *_ = map(int, metadata.version("sigstore").split("."))
    (requirement,) = map(Requirement, PROJECT["optional-dependencies"]["sigstore"])
    assert f"{major}.{minor + 1}" not in requirement.specifier, "private names can change in a minor release"


def test_every_imported_library_is_declared_with_a_lower_bound_that_the_lock_meets(modules: Modules) -> None:
    extras = PROJECT["optional-dependencies"]
    optional = (*extras["aws"], *extras["gcp"], *extras["sigstore"])
    requirements = [Requirement(text) for text in (*PROJECT["dependencies"], *optional)]
    for requirement in requirements:
        assert ">=" in {bound.operator for bound in requirement.specifier}, requirement
        assert metadata.version(requirement.name) in requirement.specifier, requirement
    declared = {canonicalize_name(requirement.name) for requirement in requirements}
    providers = metadata.packages_distributions()
    for path, nodes in modules.items():
        for package in {module.partition(".")[0] for module, _ in imports(nodes) if is_library(module)}:
            assert declared & set(map(canonicalize_name, providers[package])), f"{path} imports {package}"
