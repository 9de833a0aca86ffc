"""Pulls and starts a list of images, builds on one, upgrades a Compose project, and prints a table.

The engine has its own network namespace, which slirp4netns connects to the machine's network. So the machine's firewall
and interfaces stay as they are.
"""

import json
import os
import subprocess
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from enum import StrEnum
from functools import partial
from pathlib import Path

import msgspec

from tests.deadlines import PATIENCE
from tests.support.clients import compose
from tests.support.clients.cli_plugins import install_cli_plugins
from tests.support.engine import Engine

NOT_TRIED_MAX = 5
COMMAND_S = 1800 * PATIENCE
"""Enough for a gigabyte on a slow line."""
ANSWER_S = 180 * PATIENCE
PUBLISHED_PORT = 8000
SLIRP_NAME_SERVER = "10.0.2.3"
QUOTA_MESSAGES = ("toomanyrequests", "429 Too Many Requests")
"""A client gets only the text of an error."""


class Image(msgspec.Struct, forbid_unknown_fields=True):
    """An image, and how it answers. Without a port and a probe, its command must end with the status 0.

    Attributes:
        options: Those of `docker run`.
        port: It answers HTTP there, with a status below 500.
        probe: A command that succeeds in the container.
    """

    name: str
    options: tuple[str, ...] = ()
    command: tuple[str, ...] = ()
    port: int = 0
    probe: tuple[str, ...] = ()


class Upgrade(msgspec.Struct, forbid_unknown_fields=True):
    """Two images of a web server, with its port and the path of its volume."""

    older: str
    newer: str
    port: int
    data: str


class Plan(msgspec.Struct, forbid_unknown_fields=True):
    """The content of a list. `base` is the image for `FROM`, which needs a shell."""

    images: tuple[Image, ...]
    base: str
    upgrade: Upgrade


class Outcome(StrEnum):
    PASSED = "passed"
    FAILED = "FAILED"
    NOT_TRIED = "not tried"


class CheckError(Exception):
    """A check has failed. The last line of the message says why."""


class QuotaError(CheckError):
    """A command has failed because a registry's quota is used up."""


def docker(engine: Engine, *arguments: str) -> str:
    """Return the output of a command. Raises CheckError."""
    done = engine.cli(*arguments, check=False, timeout_s=COMMAND_S)
    if done.returncode:
        output = done.stdout + done.stderr
        # A retry may have succeeded. If none has, the error repeats the reason.
        lines = [line for line in output.splitlines() if "Retrying in " not in line]
        error_type = QuotaError if any(text in line for text in QUOTA_MESSAGES for line in lines) else CheckError
        raise error_type(f"docker {' '.join(arguments)}: status {done.returncode}\n{output}")
    return done.stdout.strip()


def serves_http(engine: Engine) -> bool:
    curl = ("curl", "--silent", "--noproxy", "*", "--max-time", "10", "--output", os.devnull)
    done = engine.in_namespace(*curl, "--write-out", "%{http_code}", f"127.0.0.1:{PUBLISHED_PORT}", check=False)
    return 200 <= int(done.stdout or 0) < 500


def await_answer(engine: Engine, container: str, answers: Callable[[], bool]) -> None:
    """Raise CheckError if the container ends, or does not answer in time."""
    deadline = time.monotonic() + ANSWER_S
    while not answers():
        is_running = engine.json(f"/containers/{container}/json")["State"]["Running"]
        if not is_running or time.monotonic() > deadline:
            logs = engine.cli("logs", "--tail=20", container, check=False)
            reason = "does not answer" if is_running else "has ended"
            raise CheckError(f"{logs.stdout}{logs.stderr}\nthe container {reason}")
        time.sleep(0.5)


def check_image(engine: Engine, image: Image) -> None:
    docker(engine, "pull", "--quiet", image.name)
    run = ("run", "--name=tried", "--pull=never", *image.options)
    if image.port:
        docker(engine, *run, "--detach", f"--publish={PUBLISHED_PORT}:{image.port}", image.name, *image.command)
        await_answer(engine, "tried", partial(serves_http, engine))
    elif image.probe:
        docker(engine, *run, "--detach", image.name, *image.command)
        await_answer(engine, "tried", lambda: not engine.cli("exec", "tried", *image.probe, check=False).returncode)
    else:
        docker(engine, *run, image.name, *image.command)


def check_build(engine: Engine, base: str) -> None:
    (folder := engine.root / "context").mkdir()
    (folder / "Dockerfile").write_text(f"FROM {base}\nRUN echo built > /built\n")
    docker(engine, "build", "--quiet", "--tag=built", str(folder))
    if docker(engine, "run", "--entrypoint=cat", "built", "/built") != "built":
        raise CheckError("the built image lacks the file that its step has written")


def check_upgrade(engine: Engine, upgrade: Upgrade) -> None:
    (folder := engine.root / "project").mkdir()
    service = {"ports": [f"{PUBLISHED_PORT}:{upgrade.port}"], "volumes": [f"data:{upgrade.data}"]}
    project = ("--project-directory", str(folder))
    commands = {upgrade.older: ("compose", *project, "up", "--detach"), upgrade.newer: ("upgrade", *project)}
    for image, command in commands.items():
        model = {"services": {"app": {"image": image, **service}}, "volumes": {"data": {}}}
        (folder / "compose.yaml").write_text(json.dumps(model))
        docker(engine, *command)
        await_answer(engine, "project-app-1", partial(serves_http, engine))
        if engine.json("/containers/project-app-1/json")["Image"] != engine.json(f"/images/{image}/json")["Id"]:
            raise CheckError(f"the project does not run {image}")


def outcome_of(check: Callable[[], None]) -> tuple[Outcome, str]:
    """Run a check, and return its outcome with the reason."""
    try:
        check()
    except (CheckError, subprocess.TimeoutExpired) as error:
        print(message := str(error).strip())
        if isinstance(error, QuotaError):
            return Outcome.NOT_TRIED, "the registry's quota is used up"
        return Outcome.FAILED, message.splitlines()[-1]
    return Outcome.PASSED, ""


def remove_everything(engine: Engine) -> None:
    """Free the port and the disk, and make the next check pull its images."""
    for container in engine.out("ps", "--all", "--quiet").split():
        engine.cli("rm", "--force", "--volumes", container)
    engine.cli("image", "prune", "--all", "--force")
    engine.forget()


@contextmanager
def connected_engine(options: Sequence[str]) -> Iterator[Engine]:
    """Run an empty engine that reaches the machine's network, but not its loopback."""
    with ExitStack() as stack:
        engine = Engine(*options)
        stack.callback(engine.close)
        engine.covers["/etc/resolv.conf"] = engine.root / "resolv.conf"
        engine.covers["/etc/resolv.conf"].write_text(f"nameserver {SLIRP_NAME_SERVER}\n")
        engine.in_namespace("ip", "route", "delete", "default")
        ready_fd, writer_fd = os.pipe()
        command = ["slirp4netns", "--configure", "--mtu=65520", "--disable-host-loopback", f"--ready-fd={writer_fd}"]
        command += ["--netns-type=path", f"/run/netns/{engine.name}", "tap0"]
        slirp = subprocess.Popen(command, pass_fds=[writer_fd], stdout=subprocess.DEVNULL, stderr=subprocess.PIPE)
        stack.enter_context(slirp)
        stack.callback(slirp.terminate)
        os.close(writer_fd)
        with open(ready_fd, "rb") as ready:
            if not ready.read(1):
                raise SystemExit(f"slirp4netns has failed: {slirp.communicate()[1].decode()}")
        engine.start()
        compose.install_plugin(engine)
        install_cli_plugins(engine)
        yield engine


def verdict(outcomes: Sequence[Outcome]) -> tuple[bool, str]:
    """Return whether the trial has passed, and a line that says so."""
    counts = Counter(outcomes)
    summary = ", ".join(f"{counts[outcome]} {outcome.lower()}" for outcome in Outcome)
    if counts[Outcome.FAILED]:
        return False, f"Failed: {summary}."
    if counts[Outcome.NOT_TRIED] > NOT_TRIED_MAX:
        return False, f"Not passed, because more than {NOT_TRIED_MAX} were not tried: {summary}."
    return True, f"Passed: {summary}."


def main(path: Path, engine_options: Sequence[str]) -> int:
    plan = msgspec.toml.decode(path.read_bytes(), type=Plan)
    rows = []
    with connected_engine(engine_options) as engine:
        checks = [(f"run {image.name}", partial(check_image, engine, image)) for image in plan.images]
        checks.append((f"build FROM {plan.base}", partial(check_build, engine, plan.base)))
        checks.append((f"upgrade to {plan.upgrade.newer}", partial(check_upgrade, engine, plan.upgrade)))
        for number, (title, check) in enumerate(checks, 1):
            print(f"[{number}/{len(checks)}] {title}", flush=True)
            began_s = time.monotonic()
            outcome, reason = outcome_of(check)
            rows.append((title, outcome, time.monotonic() - began_s, reason))
            remove_everything(engine)
    width = max(len(title) for title, _ in checks)
    print(f"\n{'CHECK':{width}}  {'RESULT':9}  SECONDS  REASON")
    for title, outcome, seconds, reason in rows:
        print(f"{title:{width}}  {outcome:9}  {seconds:7.0f}  {reason}".rstrip())
    has_passed, line = verdict([outcome for _, outcome, _, _ in rows])
    print(f"\n{line}")
    return 0 if has_passed else 1
