"""Finds the user's credentials for registries, as `docker pull` does.

Source: docker/cli cli/config/configfile/file.go and cli/config/credentials.
"""

import argparse
import base64
import json
import os
import subprocess
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from engine.lib.printable import printable

HUB = "https://index.docker.io/v1/"
"""The name under which Docker Hub's credentials are stored."""
NOT_FOUND = "credentials not found in native keychain"
TOKEN_USER = "<token>"  # noqa: S105 - a helper's mark for an identity token


def registry_headers(registries: Sequence[str], global_options: Sequence[str]) -> dict[str, str]:
    """Return the header with the credentials for these registries."""
    return header_of(logins_for(registries, global_options))


def header_of(logins: Mapping[str, Any]) -> dict[str, str]:
    return {"X-Registry-Config": base64.urlsafe_b64encode(json.dumps(logins).encode()).decode()} if logins else {}


def logins_for(registries: Sequence[str], global_options: Sequence[str]) -> dict[str, Any]:
    """Return the credentials that exist for these registries. Those that cannot be read cause a warning."""
    found = {}
    for registry in registries:
        try:
            if entry := _lookup(HUB if registry == "docker.io" else registry, read_config(global_options)):
                found[registry] = entry
        except (OSError, ValueError, LookupError, AttributeError, TypeError) as error:
            print(printable(f"WARNING: cannot read the credentials for {registry}: {error}"), file=sys.stderr)
    return found


def config_folder(global_options: Sequence[str]) -> Path:
    """Return the folder of the CLI's configuration."""
    parser = argparse.ArgumentParser(add_help=False, allow_abbrev=False)
    parser.add_argument("--config", default=os.environ.get("DOCKER_CONFIG"))
    return Path(parser.parse_known_args(global_options)[0].config or os.path.expanduser("~/.docker"))


def read_config(global_options: Sequence[str]) -> Any:
    """Return the CLI's config.json. Raises OSError and ValueError."""
    try:
        return json.loads((config_folder(global_options) / "config.json").read_bytes().strip() or "{}")
    except FileNotFoundError:
        return {}


def _lookup(server: str, config: Mapping[str, Any]) -> Any:
    """Return an AuthConfig of the Engine API, or None."""
    from_environment = json.loads(os.environ.get("DOCKER_AUTH_CONFIG") or "{}").get("auths") or {}
    if server in from_environment:
        return from_environment[server]
    if helper := (config.get("credHelpers") or {}).get(server, config.get("credsStore")):
        return _ask_helper(f"docker-credential-{helper}", server)
    stored = config.get("auths") or {}
    by_host = {url.rpartition("://")[2].partition("/")[0]: entry for url, entry in stored.items()}
    return stored.get(server) or by_host.get(server)


def _ask_helper(program: str, server: str) -> dict[str, str] | None:
    result = subprocess.run([program, "get"], input=server, stdout=subprocess.PIPE, text=True, check=False)
    output = result.stdout.strip()
    if result.returncode:
        if output == NOT_FOUND:
            return None
        raise OSError(f"{program}: {output or f'exit status {result.returncode}'}")
    answer = json.loads(output)
    if answer.get("Username") == TOKEN_USER:
        return {"identitytoken": answer["Secret"]}
    return {"username": answer.get("Username", ""), "password": answer["Secret"]}
