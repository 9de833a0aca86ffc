"""Runs `docker compose` for a plugin, with the options by which the user has named the project."""

import json
import os
import signal
import subprocess
import sys
import tempfile
from argparse import Namespace
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, override

lazy import msgspec

from engine.cli.plugins.client import Client, CommandError
from engine.cli.plugins.credentials import config_folder, read_config
from engine.cli.plugins.plugin import Argument
from engine.lib.files import names_in
from engine.lib.removal import temporary_folder

PROJECT_OPTIONS = (
    Argument("-f --file", "a Compose file", "FILE", "*"),
    Argument("-p --project-name", "the project's name", "NAME", "*"),
    Argument("--project-directory", "the project's folder", "FILE", "*"),
    Argument("--env-file", "a file with variables", "FILE", "*"),
    Argument("--profile", "a profile to enable", "NAME", "*"),
)
_ALL_SERVICES = ("--profile", "*", "config", "--no-consistency", "--services")
_YAML_ESCAPES = {code: f"\\u{code:04x}" for code in (*range(0x7F, 0xA0), 0x2028, 0x2029, 0xFEFF, 0xFFFE, 0xFFFF)}
_HOOK_FAILED = " hook exited with status "
"""Follows the name of the service. Only this text tells a failed hook from other errors of Compose."""


def compose_options(arguments: Namespace) -> list[str]:
    """Return the words by which the user has named the project."""
    options: list[str] = []
    for option in (argument.names.split()[-1] for argument in PROJECT_OPTIONS):
        for value in getattr(arguments, option.removeprefix("--").replace("-", "_")):
            options += (option, value)
    return options


def _document(model: object) -> str:
    """Return JSON that Compose can read as YAML, which has no surrogate pairs, and takes some characters for breaks."""
    return json.dumps(model, ensure_ascii=False).translate(_YAML_ESCAPES)


class Compose:
    """Compose for one project. Methods raise CommandError."""

    def __init__(self, client: Client, arguments: Namespace) -> None:
        self._client = client
        self._options = compose_options(arguments)
        self._input = ""
        self._process: subprocess.Popen[bytes] | None = None
        self._is_killed = False

    def run(self, *words: str) -> int:
        """Run a command with the user's terminal if there is one, and return its exit code.

        Otherwise its output passes through this process, so that it goes on if a runner's connection has closed.
        """
        output = None if sys.stderr.isatty() else subprocess.PIPE
        command = self.command(*words)
        with subprocess.Popen(
            command, stdin=subprocess.PIPE, stdout=output, stderr=output and subprocess.STDOUT
        ) as process:
            for _ in self._relayed_lines(process):
                pass
        return process.returncode

    def _relayed_lines(self, process: subprocess.Popen[bytes]) -> Iterator[bytes]:
        """Give a process the model, if it takes that as its input. Then print and yield its output."""
        assert process.stdin is not None, "PIPE was requested"
        with suppress(BrokenPipeError), process.stdin:  # Compose reads its files before it prints much.
            process.stdin.write(self._input.encode())
        for line in process.stdout or ():
            with suppress(OSError):
                os.write(sys.stderr.fileno(), line)
            yield line

    def command(self, *words: str) -> list[str]:
        """Return the whole command line for these arguments of Compose."""
        return [*self._client.docker, "compose", *self._options, *words]

    def run_detached(self, words: Sequence[str], headers: Mapping[str, str]) -> tuple[int, str]:
        """Like `run`, with headers for each request. Neither Ctrl-C nor the end of the terminal reaches it.

        Returns:
            The exit code, and the service of which a `post_start` or `pre_stop` hook has failed, or "".
        """
        failed_hook = ""
        with self._config_with(headers) as folder:
            command = [*self._client.docker, "--config", folder, "compose", *self._options, *words]
            with subprocess.Popen(
                command,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
                start_new_session=True,
            ) as process:
                self._process = process
                if self._is_killed:
                    self.kill()
                for line in self._relayed_lines(process):
                    before, found, _ = line.decode(errors="replace").partition(_HOOK_FAILED)
                    failed_hook = before.rpartition(" ")[2] if found else failed_hook
        return process.returncode, failed_hook

    def kill(self) -> None:
        """End the command of `run_detached`, which runs in another thread."""
        self._is_killed = True
        if self._process is not None and self._process.poll() is None:
            with suppress(ProcessLookupError):
                os.killpg(self._process.pid, signal.SIGKILL)

    @contextmanager
    def _config_with(self, headers: Mapping[str, str]) -> Iterator[str]:
        """Yield a private copy of the CLI's folder. Compose sends its `HttpHeaders` with every request."""
        original = config_folder(self._client.global_options).absolute()
        config = read_config(self._client.global_options)
        config["HttpHeaders"] = {**(config.get("HttpHeaders") or {}), **headers}
        with temporary_folder(tempfile.gettempdir(), "docker-upgrade-") as folder:
            Path(folder, "config.json").write_text(json.dumps(config))
            for name in set(names_in(original)) - {"config.json"}:
                Path(folder, name).symlink_to(original / name)
            yield folder

    def model(self) -> Any:
        """Return the project as Compose understands it, in a form that it can read again.

        Compose's YAML changes some texts with line breaks. So it is used only for what the JSON lacks: `models`, and a
        project with the path of a key in `build.ssh`. For an invalid file, that second command prints the error.
        """
        command = self.command("config", "--format", "json")
        done = subprocess.run(command, input="", capture_output=True, text=True, check=False)
        if not done.returncode:
            sys.stderr.write(done.stderr)
        model = self._model_from_yaml() if done.returncode else json.loads(done.stdout)
        services = model["services"].values()
        for service in services:
            for limits in (value for value in service.get("blkio_config", {}).values() if isinstance(value, list)):
                limits[:] = ({key.lower(): value for key, value in limit.items()} for limit in limits)
            if keys := service.get("build", {}).get("ssh"):
                keys[:] = (key.replace(": ", "=", 1) for key in keys)
            if service.get("deploy", {}).get("placement") == {}:  # Compose would warn that it ignores that.
                del service["deploy"]["placement"]
        if "models" not in model and any("models" in service for service in services):
            model["models"] = self._model_from_yaml()["models"]
        return model

    def _model_from_yaml(self) -> Any:
        return msgspec.yaml.decode(self._output([*self._options, "config"]))

    def model_with_env_files(self) -> Any:
        """Like `model`, but services have their `env_file`; None if Compose cannot print that.

        Compose 2.26 leaves the variables in it unresolved, and fails on some, such as `${A:-a}:/a:ro` in a volume.
        """
        for option in ("--no-env-resolution", "--no-interpolate"):
            command = self.command("config", "--format", "json", option)
            done = subprocess.run(command, input="", capture_output=True, text=True, check=False)
            if not done.returncode:
                return json.loads(done.stdout)
        return None

    def variable(self, name: str) -> str:
        """Return the value that a variable has for Compose, which also reads the project's `.env`. Not for `-f`."""
        document = json.dumps({"name": "probe", "services": {}, "x-value": f"${{{name}:-}}"})
        output = self._output([*self._options, "-f", "-", "config", "--format", "json"], document)
        return str(json.loads(output).get("x-value", "")).replace("$$", "$")

    def inactive_services(self, model: Mapping[str, Any]) -> list[str]:
        """Return the services of inactive profiles. An error in one of them must not fail the upgrade."""
        done = subprocess.run(self.command(*_ALL_SERVICES), input="", capture_output=True, text=True, check=False)
        return [name for name in done.stdout.split() if name not in model["services"]]

    def model_of_all_profiles(self) -> Any:
        """Like `model`, with the services of inactive profiles. Return None if one of them has an error."""
        command = self.command("--profile", "*", "config", "--no-consistency", "--format", "json")
        done = subprocess.run(command, input="", capture_output=True, text=True, check=False)
        return None if done.returncode else json.loads(done.stdout)

    def hashes(self, name: str, overrides: Mapping[str, object]) -> dict[str, str]:
        """Return the hash of each service, after `overrides` has replaced some settings of services.

        It takes two steps, because `--hash` alone does not read an `env_file`. The first prints JSON, because
        Compose's YAML changes some texts with line breaks.
        """
        model = self.model()
        for service in model["services"].values():
            # Version 2.26 hashes `depends_on`, from which `up` has dropped the services of inactive profiles.
            for inactive in service.get("depends_on", {}).keys() - model["services"].keys():
                del service["depends_on"][inactive]
        resolved = _document(model)
        with tempfile.NamedTemporaryFile("w", suffix=".yaml") as override:
            json.dump({"services": overrides}, override)
            override.flush()
            # The variables are resolved already, and `.env` may have become a pipe since.
            files = ["--env-file", os.devnull, "-f", "-", *(("-f", override.name) if overrides else ())]
            # That output lacks the services of inactive profiles, which an optional dependency may still name.
            words = ["-p", name, *files, "--profile", "*", "config", "--no-consistency", "--hash", "*"]
            lines = self._output(words, resolved).splitlines()
        return {service: digest for service, _, digest in (line.partition(" ") for line in lines)}

    def _output(self, words: Sequence[str], text: str = "") -> str:
        command = [*self._client.docker, "compose", *words]
        done = subprocess.run(command, input=text, stdout=subprocess.PIPE, text=True, check=False)
        if done.returncode:  # Compose has printed the reason. It is not recorded, because it may quote secrets.
            raise CommandError(f"`docker compose config` has failed with exit code {done.returncode}.")
        return done.stdout


class FrozenCompose(Compose):
    """Compose for a model that was read once, whatever happens to the files afterwards.

    The next CI job may copy its files while this one runs. And Compose does not name all files that it reads, so a
    container may be able to write one, and add settings, hooks, or a `provider` that runs on the host. So `build`,
    `stop` and `up` get the checked model on their standard input.

    Args:
        arguments: The options with which the model was read.
        folder: The folder to which Compose has related its paths.
        inactive: The services of the profiles that are not active.
    """

    def __init__(
        self, client: Client, arguments: Namespace, model: Mapping[str, Any], folder: str, inactive: Sequence[str]
    ) -> None:
        profiles = {profile for service in model["services"].values() for profile in service.get("profiles", ())}
        options = Namespace(
            file=["-"],
            project_name=[model["name"]],
            project_directory=[folder],
            env_file=arguments.env_file,
            profile=sorted(profiles),
        )
        super().__init__(client, options)
        self._printed = json.dumps(model)
        self._inactive = list(inactive)
        # An optional dependency may name a service of an inactive profile, and its containers are no orphans.
        placeholders = {name: {"image": "none", "profiles": ["ishmael-inactive"]} for name in inactive}
        self._input = _document({**model, "services": {**model["services"], **placeholders}})

    @override
    def model(self) -> Any:
        return json.loads(self._printed)

    @override
    def inactive_services(self, model: Mapping[str, Any]) -> list[str]:
        return self._inactive
