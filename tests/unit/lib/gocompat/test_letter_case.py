"""The documents that dockerd reads with Go's decoder mean the same with their keys in any letter case."""

import base64
import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from engine.aggregates.values.image.manifest import index_entries, parse_image_config, parse_manifest
from engine.api import params
from engine.api.serializers.distribution import config_platforms, index_platforms
from engine.builder.exporters.image_document import with_layers
from engine.config.option_table import Kind
from engine.config.option_values import READERS
from engine.drivers.linux.host.devices import _specifications
from engine.drivers.registry.errors import _first_error
from engine.formats.oci import seccomp

DIGEST = "sha256:" + "a" * 64
BLOB = {"mediaType": "application/vnd.oci.image.layer.v1.tar", "digest": DIGEST, "size": 1}
PLATFORM = {"os": "linux", "architecture": "arm", "variant": "v6"}
MANIFEST = {"schemaVersion": 2, "config": BLOB, "layers": [BLOB], "annotations": {"*Name": "value"}}
INDEX = {"manifests": [{**BLOB, "platform": PLATFORM, "annotations": {"*Name": "value"}}]}
HISTORY = [{"created": "2020-01-01T00:00:00Z", "created_by": "ENV", "empty_layer": True}]
CONFIG = {**PLATFORM, "author": "me", "rootfs": {"diff_ids": [DIGEST]}, "history": HISTORY}
RULE = {
    "names": ["ptrace"],
    "action": "SCMP_ACT_ERRNO",
    "errnoRet": 38,
    "args": [{"index": 0, "value": 1, "valueTwo": 2, "op": "SCMP_CMP_MASKED_EQ"}],
    "excludes": {"caps": ["CAP_SYS_PTRACE"], "minKernel": "4.8"},
}
LOGIN = {"username": "me", "password": "secret", "serveraddress": "registry.example"}
RUNTIMES = {
    "*one": {"path": "/one", "runtimeArgs": ["--debug"]},
    "*two": {"runtimeType": "io.containerd.runc.v2", "options": {"BinaryName": "crun"}},
}


def spelled(value: Any, spell: Callable[[str], str]) -> Any:
    """Change the keys of fields. Those with a leading `*` are the keys of maps, which stay as they are."""
    if isinstance(value, dict):
        return {key[1:] if key[0] == "*" else spell(key): spelled(inner, spell) for key, inner in value.items()}
    return [spelled(inner, spell) for inner in value] if isinstance(value, list) else value


def option(kind: Kind) -> Callable[[bytes], object]:
    return lambda body: READERS[kind](json.loads(body))


DOCUMENTS: dict[str, tuple[Callable[[bytes], object], object]] = {
    "seccomp": (seccomp.load, {"defaultAction": "SCMP_ACT_ALLOW", "syscalls": [RULE]}),
    "ulimits": (option(Kind.ULIMITS), {"*nofile": {"Name": "nofile", "Soft": 1, "Hard": 2}}),
    "pools": (option(Kind.POOLS), [{"base": "10.0.0.0/8", "size": 24}]),
    "runtimes": (option(Kind.RUNTIMES), RUNTIMES),
    "nri": (option(Kind.NRI), {"enable": True, "plugin-path": "/plugins"}),
    "builder": (option(Kind.BUILDER), {"gc": {"enabled": False, "defaultKeepStorage": "1GB"}}),
    "manifest": (parse_manifest, MANIFEST),
    "index": (parse_manifest, INDEX),
    "index entries": (index_entries, INDEX),
    "index platforms": (index_platforms, INDEX),
    "image": (parse_image_config, CONFIG),
    "image platform": (config_platforms, CONFIG),
    "frontend's image": (lambda body: with_layers(body, (), None), CONFIG),
    "login": (lambda body: params.decode_credentials(base64.b64encode(body).decode()), LOGIN),
    "logins": (params.credentials_from, {"*registry.example": LOGIN}),
    "platform": (lambda body: params.decode_platform(body.decode()), PLATFORM),
    "registry error": (_first_error, {"errors": [{"code": "DENIED", "message": "no"}]}),
    "token error": (_first_error, {"details": "wrong password"}),
}


@pytest.mark.parametrize("spell", [str.upper, str.lower, str.title])
@pytest.mark.parametrize("name", DOCUMENTS)
def test_a_document_means_the_same_in_any_letter_case(name: str, spell: Callable[[str], str]) -> None:
    read, document = DOCUMENTS[name]
    usual = read(json.dumps(spelled(document, str)).encode())
    assert usual
    assert read(json.dumps(spelled(document, spell)).encode()) == usual


def test_a_cdi_specification_is_read_in_any_letter_case_but_not_with_unknown_edits(tmp_path: Path) -> None:
    for name, edits in (("known", {"Env": ["A=1"]}), ("unknown", {"IntelRdt": {}})):
        document = {"CDIVersion": "0.6.0", "Kind": "a.b/c", "Devices": [{"Name": name, "ContainerEdits": edits}]}
        (tmp_path / f"{name}.json").write_text(json.dumps(document))
    (specification,), (problem,) = _specifications([str(tmp_path)])
    assert specification.devices[0].container_edits.env == ("A=1",)
    assert "unknown field `IntelRdt`" in problem
