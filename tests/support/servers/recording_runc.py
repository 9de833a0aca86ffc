"""runc, and the check of each config.json that it gets against the schema of the OCI runtime specification."""

import json
import os
import shlex
from functools import cache
from pathlib import Path

import pytest
from jsonschema import Draft4Validator
from referencing import Registry
from referencing.jsonschema import DRAFT4

from tests.support.servers.registry import TOOLS, tool

IS_DEFAULT_RUNTIME = os.environ.get("ISHMAEL_RUNTIME") == "runc"
"""Whether tests run their containers with runc, unless they choose a runtime themselves."""
SCHEMAS = TOOLS.parent / "share/gocode/src/github.com/opencontainers/runtime-spec/schema"


@cache
def _validator() -> Draft4Validator:
    schemas = {path.name: json.loads(path.read_text()) for path in SCHEMAS.glob("*.json")}
    if not schemas:
        pytest.skip("no schema of the OCI runtime specification: run scripts/fetch-tools.sh")
    registry = Registry().with_resources((name, DRAFT4.create_resource(schema)) for name, schema in schemas.items())
    return Draft4Validator(schemas["config-schema.json"], registry=registry)


class RecordingRunc:
    """A runtime that keeps a copy of each config.json in a folder, and then executes runc.

    Attributes:
        path: The program, which is in that folder too.
    """

    def __init__(self, folder: Path) -> None:
        _validator()
        folder.mkdir(exist_ok=True)
        self._folder = folder
        self.path = folder / "recording-runc"
        copy = f"cp config.json {shlex.quote(str(folder))}/$$.json"
        self.path.write_text(f'#!/bin/sh\ncase " $* " in *" create "*) {copy} ;; esac\nexec {tool("runc")} "$@"\n')
        self.path.chmod(0o755)

    def violations(self) -> list[str]:
        """Return how the configurations since the last call differ from the schema."""
        found = []
        for copy in self._folder.glob("*.json"):
            errors = _validator().iter_errors(json.loads(copy.read_text()))
            found += [f"config.json is invalid at {error.json_path}: {error.message}" for error in errors]
            copy.unlink()
        return found
