"""Signs images with the real cosign, and changes the image policy of an engine.

cosign = Cosign(tmp_path, engine)
cosign.sign("127.0.0.1:5000/shop/web:1", "shop")
set_policy(engine, {"default": {"signed-by": [{"key": cosign.public_key("shop")}]}})
"""

import functools
import json
import os
import signal
import subprocess
from pathlib import Path
from typing import Any

from tests.support.engine import COMMAND_S, Engine
from tests.support.servers.registry import tool
from tests.support.servers.sigstore import Sigstore

SIGNATURE_PREDICATE = "https://sigstore.dev/cosign/sign/v1"
COSIGN_ENVIRONMENT = {"COSIGN_PASSWORD": "", "COSIGN_YES": "true"}
"""Keeps cosign from asking questions."""


class Cosign:
    """cosign on an engine's host. Keys are known by name, and created in `folder` at their first use."""

    def __init__(self, folder: Path, engine: Engine) -> None:
        self._folder = folder
        self._engine = engine

    def public_key(self, name: str) -> str:
        """Return the path of a key."""
        if not (self._folder / f"{name}.pub").exists():
            self.run("generate-key-pair", f"--output-key-prefix={name}")
        return str(self._folder / f"{name}.pub")

    def sign(self, image: str, key: str, *flags: str, bundle: bool = False) -> None:
        """Sign an image in a registry with a key: under the tag `.sig`, or as a bundle among its referrers."""
        self._sign(image, [*self._key_flags(key), *flags], bundle=bundle)

    def sign_keyless(self, image: str, sigstore: Sigstore, identity: str, issuer: str, *, bundle: bool = False) -> None:
        services = (f"--fulcio-url={sigstore.url}", f"--rekor-url={sigstore.url}", "--insecure-skip-verify")
        self._sign(image, [*services, f"--identity-token={sigstore.token(identity, issuer)}"], bundle=bundle)

    def attest(self, image: str, key: str, predicate_type: str) -> None:
        """Attach an attestation, as a bundle."""
        self._attest(image, self._key_flags(key), predicate_type)

    def run(self, *arguments: str) -> None:
        done = subprocess.run(
            ["nsenter", f"--net=/run/netns/{self._engine.name}", program(), *arguments],
            cwd=self._folder, env={**COSIGN_ENVIRONMENT, "HOME": str(self._folder), "COSIGN_EXPERIMENTAL": "1"},
            stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=COMMAND_S, check=False,
        )  # fmt: skip
        assert done.returncode == 0, f"cosign {' '.join(arguments)}\n{done.stderr}"

    def _key_flags(self, key: str) -> list[str]:
        return [f"--key={self.public_key(key).removesuffix('.pub')}.key", "--tlog-upload=false"]

    def _sign(self, image: str, flags: list[str], *, bundle: bool) -> None:
        if major_version() >= 3:
            self.run("sign", "--use-signing-config=false", f"--new-bundle-format={bundle}", *flags, image)
        elif bundle:  # cosign 3 signs with an attestation of this type, which cosign 2 can only make as such.
            self._attest(image, flags, SIGNATURE_PREDICATE)
        else:
            self.run("sign", *flags, image)

    def _attest(self, image: str, flags: list[str], predicate_type: str) -> None:
        (self._folder / "predicate.json").write_text("{}")
        offline = ["--use-signing-config=false"] if major_version() >= 3 else []
        predicate = (f"--type={predicate_type}", "--predicate=predicate.json")
        self.run("attest", "--new-bundle-format", *offline, *predicate, *flags, image)


def program() -> str:
    """Return the path of cosign. `ISHMAEL_COSIGN` selects another version than the distribution's."""
    return os.environ.get("ISHMAEL_COSIGN") or tool("cosign")


@functools.cache
def major_version() -> int:
    usage = subprocess.run([program(), "sign", "--help"], capture_output=True, text=True, check=True).stdout
    return 3 if "--use-signing-config=true" in usage or "--signing-config" in usage else 2


def cosign_in_guides() -> dict[str, str]:
    """Return the replacements for a `Guide` whose page runs cosign. Its `run` also needs COSIGN_ENVIRONMENT."""
    offline = " --use-signing-config=false" if major_version() >= 3 else ""
    return {"cosign generate": f"{program()} generate", "cosign sign": f"{program()} sign{offline}"}


def set_policy(engine: Engine, policy: dict[str, Any] | None) -> None:
    """Replace the image policy of an engine that was started with `config_flag`, and wait for the reload."""
    path = Path(next(flag.partition("=")[2] for flag in engine.flags if flag.startswith("--config-file=")))
    others = {key: value for key, value in json.loads(path.read_text()).items() if key != "image-policy"}
    path.write_text(json.dumps({**others, "image-policy": policy} if policy else others))
    assert engine.process is not None
    log_length = len(engine.log.read_text())
    engine.process.send_signal(signal.SIGHUP)
    engine.wait_for(lambda: "SIGHUP: " in engine.log.read_text()[log_length:])
