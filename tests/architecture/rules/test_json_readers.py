"""JSON that dockerd reads is read through `json_matching`, because Go matches keys in any letter case.

A module that calls a decoder directly must be listed here, with the reason why the spelling of its keys is fixed.
"""

import ast

from tests.architecture.imports import modules

DECODERS = {"json.load", "json.loads", "json.JSONDecoder", "msgspec.json.decode", "msgspec.json.Decoder"}
REASONS = {
    "the decoder itself, and the limits around it": (
        "engine.aggregates.values.bounded_json",
        "engine.lib.gocompat.json_matching",
    ),
    "it looks for repeated keys, or keeps a document's bytes; the fields are matched by the decoder": (
        "engine.aggregates.values.image.manifest",
        "engine.api.authorization.plugins",
        "engine.api.tasks.client",
        "engine.builder.server.jobs",
        "engine.drivers.linux.logging.shipper.splunk",
        "engine.reactors.image.attestations",
    ),
    "Go reads a list or a map, whose keys it takes as they are; dockerd also refuses other spellings of its options": (
        "engine.builder.session.sessions",
        "engine.config.options",
        "engine.formats.dockerfile.contexts",
        "engine.formats.dockerfile.syntax",
        "engine.operations.filters",
    ),
    "the engine has written it": (
        "engine.aggregates.container.state",
        "engine.aggregates.network",
        "engine.aggregates.swarm",
        "engine.aggregates.values.network",
        "engine.aggregates.values.swarm",
        "engine.aggregates.values.volume",
        "engine.aggregates.volume",
        "engine.api.restricted.guard",
        "engine.builder.documents.cache_format",
        "engine.daemon",
        "engine.drivers.linux.dockerfiles",
        "engine.drivers.linux.logging",
        "engine.drivers.linux.sandbox",
        "engine.drivers.linux.seccomp",
        "engine.drivers.linux.storage.builder",
        "engine.drivers.linux.storage.image.layers",
        "engine.drivers.linux.storage.image.verification",
        "engine.drivers.linux.storage.tasks",
        "engine.eventlog",
        "engine.migrations",
        "engine.operations",
        "engine.reactors.container",
        "engine.reactors.plugin",
    ),
    "it is the output of the engine, dockerd, Compose, restic, nft or a runtime": (
        "engine.cli",
        "engine.drivers.linux.network",
        "engine.drivers.linux.runtime",
        "engine.drivers.linux.volume.docker_containers",
    ),
    "dockerd does not verify signatures": ("engine.drivers.linux.signatures",),
}


def calls_a_decoder(source: str) -> bool:
    """Whether a module decodes JSON directly, other than a value that the engine has encrypted."""
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.ImportFrom) and any(f"{node.module}.{name.name}" in DECODERS for name in node.names):
            return True
        if isinstance(node, ast.Call) and ast.unparse(node.func) in DECODERS and "decrypt(" not in ast.unparse(node):
            return True
    return False


def test_only_listed_modules_call_a_decoder_directly() -> None:
    allowed = tuple(f"{name}." for names in REASONS.values() for name in names)
    others = {name: path for name, path in modules().items() if name.startswith("engine.")}
    sources = {name: path.read_text() for name, path in others.items() if not f"{name}.".startswith(allowed)}
    assert [name for name, source in sources.items() if "json" in source and calls_a_decoder(source)] == []


def test_the_rule_finds_a_direct_call() -> None:
    assert calls_a_decoder("profile = msgspec.json.decode(text, type=Profile)")
    assert calls_a_decoder("from json import loads")
    assert not calls_a_decoder("profile = json_matching.decode(text, Profile)")
