"""Processes are started by the sandbox's launcher, or for a reason that is written down here."""

import ast
import re
from collections.abc import Iterator

from tests.architecture.imports import modules, within

LINUX = "engine.drivers.linux"
SANDBOX = (f"{LINUX}.sandbox", f"{LINUX}.storage.tasks.git", f"{LINUX}.storage.tree.forking")
"""The launcher, and code that runs only inside a worker."""
EXCEPTIONS = {
    f"{LINUX}.runtime.connection": "starts the supervisor",
    f"{LINUX}.supervisor": "creates containers, the copier and the log shipper",
    f"{LINUX}.network.dns.resolver_process": "it outlives the engine, so it confines itself with the same code",
    f"{LINUX}.logging.shipper.sandbox": "the shipper forks into its PID namespace, and confines itself there",
    f"{LINUX}.network.firewall.iptables": "changes the host's firewall",
    f"{LINUX}.network.uplink": "slirp4netns connects a rootless engine to the host's network",
    f"{LINUX}.host.apparmor": "loads the engine's own profile",
    f"{LINUX}.diagnostics.facts": "asks a configured OCI runtime for its features",
    f"{LINUX}.host.process_table": "`ps` must see the host's processes",
    f"{LINUX}.host.explainer": "`replay why` reads the engine's own log",
    f"{LINUX}.host.rootless": "runs the engine again in a user namespace",
    f"{LINUX}.host.user_namespaces": "adds the user for userns-remap, and creates namespaces",
    "engine.drivers.plugins.nri": "starts plugins that the administrator has installed",
    "engine.eventlog.archive.archiver": "compresses the engine's own log",
    "engine.cli.plugins.accounts": "a client, which reads a project's files and logins as its user",
    "engine.cli.plugins.upgrade_all": "a client, which asks the docker CLI for the engine's address",
    "engine.cli.plugins.client": "a client, which connects through the user's docker CLI",
    "engine.cli.plugins.credentials": "a client, which asks the user's credential helper",
    "engine.cli.plugins.compose": "a client, which runs the user's Compose",
    "engine.cli.plugins.upgrade": "a client, which pulls and tags with the user's docker CLI",
    "engine.cli.plugins.backup.restic": "a client, which runs the user's restic",
    "engine.cli.plugins.backup.objects": "a client, which pulls with the user's docker CLI",
    "engine.daemon.systemd": "asks systemctl whether the host is shutting down",
    "engine.cli.migration.dry_run": "runs a scratch engine in namespaces of its own",
    "engine.cli.migration.units": "switches the units of Docker and Ishmael with systemctl",
    "engine.cli.restore": "syncs a restored backup",
    "replay.verify.segments": "verifies the engine's own log on several processors",
}
STARTING = frozenset(
    """
    Popen ProcessPoolExecutor check_call check_output clone3 clone_sibling execl execle execlp execv execve execvp
    execvpe fork forkpty getoutput getstatusoutput open_process popen posix_spawn posix_spawnp run_process spawnl
    spawnv spawnve spawnvp
    """.split()
)
AMBIGUOUS = frozenset(
    """
    os.system subprocess.call subprocess.run multiprocessing.Process multiprocessing.Pool multiprocessing.get_context
    """.split()
)


def starts_process(tree: ast.AST) -> Iterator[bool]:
    for node in ast.walk(tree):
        if isinstance(node, ast.ImportFrom) and not (node.module or "").startswith(("engine", "replay")):
            yield any(alias.name in STARTING or f"{node.module}.{alias.name}" in AMBIGUOUS for alias in node.names)
        elif isinstance(node, ast.Attribute) and (node.attr in STARTING or ast.unparse(node) in AMBIGUOUS):
            yield node.attr != "fork" or ast.unparse(node) == "os.fork"


def test_only_one_module_keeps_the_interpreter_lock_in_system_calls() -> None:
    """An import contract keeps that module out of the engine, where one waiting call would stop every thread."""
    keeping = {name for name, path in modules().items() if re.search(r"(?i)pydll|pythonapi", path.read_text())}
    assert keeping == {f"{LINUX}.supervisor.clone"}


def test_every_process_is_sandboxed_or_has_a_reason() -> None:
    words = STARTING | {name.rpartition(".")[0] for name in AMBIGUOUS}
    sources = {name: path.read_text() for name, path in modules().items()}
    candidates = (name for name, source in sources.items() if not words.isdisjoint(re.findall(r"\w+", source)))
    starting = {name for name in candidates if any(starts_process(ast.parse(sources[name])))}
    assert {name for name in starting if not within(name, *SANDBOX, *EXCEPTIONS)} == set()
    assert [name for name in EXCEPTIONS if not any(within(module, name) for module in starting)] == []
