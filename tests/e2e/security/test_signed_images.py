"""The image policy, with signatures by the real cosign, and attempts to get round it."""

import json
import urllib.error
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from tests.support.clients.cli_plugins import install_cli_plugins
from tests.support.clients.compose import Project, install_plugin
from tests.support.clients.cosign import COSIGN_ENVIRONMENT, Cosign, cosign_in_guides, major_version, set_policy
from tests.support.commands.errors import refusal
from tests.support.commands.registries import registry_beside, remove_all
from tests.support.engine import Engine, running_engine
from tests.support.guides import Guide, config_flag
from tests.support.images import (
    OTHER_PLATFORM,
    PLATFORM,
    TestImage,
    busybox_layer,
    digest,
    image_of,
    layer_of,
)
from tests.support.parts.registry_client import answer, serving
from tests.support.servers.gateway import OWNER, gateway_to
from tests.support.servers.registry import TestRegistry
from tests.support.servers.sigstore import running_sigstore
from tests.support.upgrade import one_service

pytestmark = pytest.mark.root
OCI_MANIFEST, OCI_INDEX = "application/vnd.oci.image.manifest.v1+json", "application/vnd.oci.image.index.v1+json"
WORKFLOW = "https://github.com/acme/web/.github/workflows/release.yml@refs/tags/v1"
GITHUB = "https://token.actions.githubusercontent.com"
UNVERIFIED = "has no verified signature"
BUSYBOX = image_of(busybox_layer(), Cmd=["true"], Env=["PATH=/bin"])
"""Not the engine's own, which stays between tests with its verdicts."""


def small(text: str) -> TestImage:
    return image_of(layer_of({"text": text.encode()}), Cmd=["/none"])


@dataclass
class Shop:
    """An engine, and a registry whose namespace `shop` needs a signature by the key `shop`."""

    engine: Engine
    registry: TestRegistry
    cosign: Cosign

    def name(self, path: str) -> str:
        return f"{self.registry.address}/shop/{path}"

    def publish(self, path: str, image: TestImage, key: str = "", *flags: str, bundle: bool = False) -> str:
        """Push an image as `shop/PATH:latest`, sign it if there is a key, and return its name."""
        self.registry.push(f"shop/{path}", "latest", image)
        if key:
            self.cosign.sign(self.name(path), key, *flags, bundle=bundle)
        return self.name(path)

    def trust(self, *signers: dict[str, str], default: str = "accept", **more: Any) -> None:
        rule = {"signed-by": signers or [{"key": self.cosign.public_key("shop")}]}
        set_policy(self.engine, {"default": default, "repositories": {f"{self.registry.address}/shop": rule}, **more})

    def get(self, path: str) -> tuple[bytes, str]:
        """Return the body and the media type of something below /v2/. Raises HTTPError."""
        accepted = f"{OCI_MANIFEST}, {OCI_INDEX}, {BUSYBOX.media_type}"
        request = urllib.request.Request(f"http://{self.registry.address}/v2/{path}", headers={"Accept": accepted})
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request) as response:
            return response.read(), response.headers["Content-Type"]

    def signature(self, path: str, image: TestImage) -> dict[str, Any]:
        return dict(json.loads(self.get(f"shop/{path}/manifests/{tag_of(image)}.sig")[0]))

    def attach(self, path: str, image: TestImage, signature: dict[str, Any], source: str) -> None:
        """Store a signature's manifest for an image, with the blobs from the repository `source`."""
        for blob in (signature["config"], *signature["layers"]):
            self.registry.push_blob(f"shop/{path}", self.get(f"shop/{source}/blobs/{blob['digest']}")[0])
        self.registry.push_manifest(
            f"shop/{path}", f"{tag_of(image)}.sig", json.dumps(signature).encode(), OCI_MANIFEST
        )

    @contextmanager
    def behind(self, intercept: Callable[[Any], bool] = lambda _: False) -> Iterator[Any]:
        """Serve the registry at another address, which the policy covers. `intercept` may answer a request itself."""

        def handle(request: Any) -> None:
            if not intercept(request):
                try:
                    body, media_type = self.get(request.path.removeprefix("/v2/").partition("?")[0])
                except urllib.error.HTTPError as error:
                    answer(request, error.code, error.read())
                else:
                    answer(request, 200, body, Content_Type=media_type)

        with serving(handle) as server:
            rule = {"signed-by": [{"key": self.cosign.public_key("shop")}], "signed-as": self.registry.address}
            set_policy(self.engine, {"default": "reject", "repositories": {server.address: rule}})
            yield server


def tag_of(image: TestImage) -> str:
    return digest(image.manifest).replace(":", "-")


def signatures(engine: Engine, name: str) -> list[dict[str, Any]]:
    return list(engine.json(f"/images/{name}/json")["Identity"]["Signature"])


@pytest.fixture(scope="module")
def module_engine(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Engine]:
    with running_engine(config_flag(tmp_path_factory.mktemp("etc"))) as engine:
        install_plugin(engine)
        install_cli_plugins(engine)
        yield engine


@pytest.fixture(scope="module")
def module_shop(module_engine: Engine, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Shop]:
    folder = tmp_path_factory.mktemp("shop")
    with registry_beside(module_engine, folder) as registry:
        shop = Shop(module_engine, registry, Cosign(folder, module_engine))
        shop.publish("web", BUSYBOX, "shop")
        shop.publish("unsigned", BUSYBOX)
        yield shop


@pytest.fixture
def shop(module_shop: Shop, engine: Engine) -> Shop:
    """`shop/web` is signed, and `shop/unsigned` is the same image without a signature."""
    remove_all(engine)
    module_shop.trust()
    return module_shop


def test_a_signature_is_found_behind_a_gateway(shop: Shop, engine: Engine) -> None:
    for path in ("signed", "unsigned"):
        shop.registry.push(f"{OWNER}/{path}", "latest", small(path))
    shop.cosign.sign(f"{shop.registry.address}/{OWNER}/signed", "shop")
    with gateway_to(shop.registry) as gateway:
        rule = {"signed-by": [{"key": shop.cosign.public_key("shop")}], "signed-as": f"{shop.registry.address}/{OWNER}"}
        set_policy(engine, {"default": "reject", "repositories": {gateway: rule}})
        engine.cli("pull", f"{gateway}/signed")
        assert "has no signature" in refusal(engine, "pull", f"{gateway}/unsigned")


def test_an_unsigned_image_is_refused_before_a_blob_is_fetched(shop: Shop, engine: Engine) -> None:
    shop.publish("lazy", small("lazy"))
    with shop.behind() as server:
        name = f"{server.address}/shop/lazy"
        assert f"image policy: {name}:latest has no signature" in refusal(engine, "run", name)
        assert [path for path, _ in server.seen if "/blobs/" in path] == []
        assert "not allowed to pull" in engine.cli("why", name, check=False).stdout
        assert engine.request("POST", f"/images/create?fromImage={name}&tag=latest")[0] == 403

        server.seen.clear()
        set_policy(engine, {"default": "accept", "repositories": {server.address: "reject"}})
        assert "are rejected" in refusal(engine, "pull", "--all-tags", name)
        assert server.seen == []


def test_compose_runs_only_the_signed_service(shop: Shop, engine: Engine, tmp_path: Path) -> None:
    services = {path: {"image": shop.name(path), "command": "echo hello"} for path in ("web", "unsigned")}
    compose = Project(engine, tmp_path).write(compose=json.dumps({"services": services}))
    assert "has no signature" in compose.run("up", "unsigned").stderr
    assert compose("run", "--rm", "web") == "hello"
    (signature,) = signatures(engine, shop.name("web"))
    assert signature["Name"].startswith("Key sha256:")
    assert (signature["SignatureType"], signature["DockerReference"].partition(":latest")[0]) == (
        "simplesigning-v1",
        shop.name("web"),
    )


def test_a_rollback_to_an_unsigned_image_changes_nothing(shop: Shop, engine: Engine) -> None:
    set_policy(engine, None)
    for deploy, path in ((one_service.up, "unsigned"), (one_service.upgrade, "web")):
        deploy(engine, "rolled", "--network=none", shop.name(path))
    shop.trust()
    before = engine.out("ps", "-aq")
    assert UNVERIFIED in refusal(engine, "rollback", "--dry-run", "rolled")
    assert UNVERIFIED in refusal(engine, "rollback", "rolled")
    assert engine.out("ps", "-aq") == before


@pytest.mark.current_cli
def test_a_rollback_to_a_mount_of_a_refused_or_removed_image_changes_nothing(shop: Shop, engine: Engine) -> None:
    set_policy(engine, None)
    mounted = shop.publish("assets", small("assets"))
    engine.cli("pull", mounted)
    one_service.up(
        engine, "site", "--network=none", f"--mount=type=image,source={mounted},target=/assets", shop.name("web")
    )
    one_service.upgrade(engine, "site", "--network=none", shop.name("web"))
    shop.trust()
    engine.cli("pull", shop.name("web"))
    before = engine.out("ps", "-aq")
    assert f"{mounted}:latest {UNVERIFIED}" in refusal(engine, "rollback", "site")
    assert engine.out("ps", "-aq") == before
    engine.cli("rmi", mounted)
    images = engine.out("images", "-aq")
    assert f"{mounted}:latest {UNVERIFIED}" in refusal(engine, "rollback", "--dry-run", "site")
    assert f"{mounted}:latest {UNVERIFIED}" in refusal(engine, "rollback", "site")
    assert (engine.out("ps", "-aq"), engine.out("images", "-aq")) == (before, images)


def test_signatures_among_referrers(shop: Shop, engine: Engine) -> None:
    """Under the fallback tag, and through the API. An attestation by the same key is no signature."""
    image = small("bundle")
    name = shop.publish("bundle", image)
    shop.cosign.attest(name, "shop", "https://example.com/failed-scan/v1")
    assert "image policy" in refusal(engine, "pull", name)
    shop.cosign.sign(name, "shop", bundle=True)
    engine.cli("pull", name)
    assert signatures(engine, name)[0]["SignatureType"] == "bundle-v0.3"

    referrers = json.loads(shop.get(f"shop/bundle/manifests/{tag_of(image)}")[0])["manifests"]
    listed = [{**entry, "annotations": {}} for entry in referrers]

    def list_referrers(request: Any) -> bool:
        if is_listing := "/referrers/" in request.path:
            answer(request, 200, json.dumps({"manifests": listed}).encode(), Content_Type=OCI_INDEX)
        return is_listing

    with shop.behind(list_referrers) as server:
        both = list(listed)
        outcomes = []
        for entry in both:
            listed[:] = [entry]
            outcomes.append(engine.cli("pull", f"{server.address}/shop/bundle", check=False).stderr)
        assert sorted("is an attestation" in error for error in outcomes if error) == [True]

    shop.trust()
    engine.cli("pull", shop.publish("oci", small("oci"), "shop", "--registry-referrers-mode=oci-1-1"))


def test_other_kinds_of_keys(shop: Shop, engine: Engine, tmp_path: Path) -> None:
    if major_version() < 3:
        pytest.skip("Debian's cosign 2.5 cannot import keys: set ISHMAEL_COSIGN to a cosign 3")
    keys = {"p384": ec.generate_private_key(ec.SECP384R1()), "rsa": rsa.generate_private_key(65537, 2048)}
    for kind, key in keys.items():
        (tmp_path / kind).write_bytes(key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()))
        shop.cosign.run("import-key-pair", f"--key={tmp_path / kind}", f"--output-key-prefix={kind}")
    shop.trust(*({"key": shop.cosign.public_key(kind)} for kind in keys))
    for kind in keys:
        engine.cli("pull", shop.publish(kind, small(kind), kind, bundle=True))


def test_signatures_by_other_keys_or_for_other_images_are_refused(shop: Shop, engine: Engine) -> None:
    assert "not made with a trusted key" in refusal(engine, "pull", shop.publish("other", small("other"), "other"))

    genuine = shop.signature("web", BUSYBOX)
    shop.attach("copy", BUSYBOX, genuine, "web")
    assert "is for another repository" in refusal(engine, "pull", shop.publish("copy", BUSYBOX))

    evil = small("evil")
    shop.registry.push("shop/web", "evil", evil)
    shop.attach("web", evil, genuine, "web")
    assert "is for another image" in refusal(engine, "pull", shop.name("web:evil"))

    payload = shop.get(f"shop/web/blobs/{genuine['layers'][0]['digest']}")[0]
    forged = payload.replace(digest(BUSYBOX.manifest).encode(), digest(evil.manifest).encode())
    genuine["layers"][0]["digest"] = shop.registry.push_blob("shop/web", forged)
    shop.attach("web", evil, genuine, "web")
    assert "not made with a trusted key" in refusal(engine, "pull", shop.name("web:evil"))


def test_an_index_covers_its_manifests_and_a_manifest_only_itself(shop: Shop, engine: Engine) -> None:
    amd, arm, evil = small("amd"), small("arm"), small("evil")
    shop.registry.push_index("shop/multi", "signed", {PLATFORM: amd, OTHER_PLATFORM: arm})
    shop.cosign.sign(shop.name("multi:signed"), "shop")
    engine.cli("pull", shop.name("multi:signed"))
    engine.cli("create", shop.name("multi:signed"))

    shop.cosign.sign(shop.name(f"multi@{digest(arm.manifest)}"), "shop")
    shop.registry.push_index("shop/multi", "mixed", {PLATFORM: evil, OTHER_PLATFORM: arm})
    assert "has no signature" in refusal(engine, "pull", shop.name("multi:mixed"))
    shop.registry.push_index("shop/multi", "wrapped", {PLATFORM: arm})
    engine.cli("pull", shop.name("multi:wrapped"))


def test_a_hostile_registry(shop: Shop, engine: Engine) -> None:
    evil = small("evil")
    shop.registry.push("shop/web", "evil", evil)
    genuine = shop.signature("web", BUSYBOX)
    layer = genuine["layers"][0]
    attack: dict[str, Callable[[Any], None]] = {}

    def intercept(request: Any) -> bool:
        handler = next((handler for part, handler in attack.items() if part in request.path), None)
        if handler is not None:
            handler(request)
        return handler is not None

    def endless(request: Any) -> None:
        answer(request, 200, Content_Length=str(1 << 50))
        with suppress(OSError):
            while True:
                request.wfile.write(b" " * 65536)
        request.close_connection = True

    def sending(document: object) -> Callable[[Any], None]:
        return lambda request: answer(request, 200, json.dumps(document).encode(), Content_Type=OCI_MANIFEST)

    with shop.behind(intercept) as server:
        name = f"{server.address}/shop/web"
        junk = {**layer, "annotations": {"dev.cosignproject.cosign/signature": "\x1b[2J"}}
        referrer = {"digest": digest(b""), "artifactType": "application/vnd.oci.empty.v1+json"}
        unfetchable = [{**layer, "digest": "../../evil"}, {**layer, "size": 1 << 40}]
        for attacks, expected in (
            ({layer["digest"]: endless}, "larger than 256 KiB"),
            ({".sig": endless}, "cannot be verified"),
            ({".sig": sending([]), "/referrers/": endless}, "has no signature"),
            ({".sig": sending({"layers": unfetchable})}, "has no signature"),
            ({".sig": sending({"layers": [junk] * 10_000})}, "has no valid signature"),
            ({".sig": sending({}), "/referrers/": sending({"manifests": [referrer] * 10_000})}, "has no signature"),
        ):
            attack.clear()
            attack.update(attacks)
            server.seen.clear()
            assert expected in refusal(engine, "pull", name)
            assert len(server.seen) < 50

        def move_tag(request: Any) -> None:
            image = evil if any(".sig" in path for path, _ in server.seen) else BUSYBOX
            answer(request, 200, image.manifest, Content_Type=image.media_type)

        attack.clear()
        attack["/manifests/latest"] = move_tag
        server.seen.clear()
        engine.cli("pull", name)
        assert engine.json(f"/images/{name}/json")["Id"] == BUSYBOX.image_id
        assert "image policy" in refusal(engine, "pull", name)


@pytest.mark.current_cli
def test_a_name_does_not_make_an_image_signed(shop: Shop, engine: Engine, tmp_path: Path) -> None:
    name = shop.name("web")
    same_id = TestImage(layers=small("evil").layers, config=small("genuine").config).build()
    (tmp_path / "same-id.tar").write_bytes(same_id.docker_archive(name))
    refusal(engine, "load", "-i", str(tmp_path / "same-id.tar"))
    engine.cli("pull", name)
    engine.cli("create", "--name=source", name)
    (tmp_path / "image.tar").write_bytes(small("evil").docker_archive(f"{name}:loaded"))
    (tmp_path / "root.tar").write_bytes(layer_of({"evil": b""}))
    engine.cli("load", "-i", str(tmp_path / "image.tar"))
    engine.cli("import", str(tmp_path / "root.tar"), f"{name}:imported")
    engine.cli("commit", "source", f"{name}:committed")
    engine.request("POST", f"/build?t={name}:built", layer_of({"Dockerfile": f"FROM {name}\nENV A=1".encode()}))
    engine.cli("tag", name, shop.name("renamed"))
    for forged in (*(f"{name}:{tag}" for tag in ("loaded", "imported", "committed", "built")), shop.name("renamed")):
        assert UNVERIFIED in refusal(engine, "create", forged, "true")
    assert UNVERIFIED in refusal(engine, "create", small("evil").image_id)
    assert UNVERIFIED in refusal(engine, "create", f"--mount=type=image,src={name}:loaded,dst=/mnt", name)

    engine.cli("tag", f"{name}:loaded", name.replace("127.0.0.1:", "127.1:0"))
    assert UNVERIFIED in refusal(engine, "create", name.replace("127.0.0.1:", "127.1:0"))

    shop.trust(default="reject")
    engine.cli("create", BUSYBOX.image_id)
    assert "has no name" in refusal(engine, "create", engine.out("commit", "source"))


def test_an_image_stays_verified_only_while_its_signer_is_trusted(shop: Shop, engine: Engine) -> None:
    """Also through a restart and an undo. An image from before the policy needs a pull."""
    name = shop.publish("lasting", small("lasting"), "shop")
    set_policy(engine, None)
    engine.cli("pull", name)
    shop.trust()
    assert UNVERIFIED in refusal(engine, "create", name)
    engine.cli("pull", name)
    engine.cli("rmi", name)
    engine.restart()
    engine.cli("undo")
    engine.cli("rm", engine.out("create", name))

    shop.trust({"key": shop.cosign.public_key("other")})
    assert UNVERIFIED in refusal(engine, "create", name)
    shop.trust({"key": "/no/such.pub"})
    for verb in ("create", "pull"):
        assert "cannot read the key /no/such.pub" in refusal(engine, verb, name)


def test_undo_pulls_only_signed_images(shop: Shop, engine: Engine) -> None:
    image = small("undone")
    name = shop.publish("undone", image)
    set_policy(engine, None)
    engine.cli("pull", name)
    engine.cli("rmi", name)
    (engine.data_root / "content/sha256" / image.image_id.removeprefix("sha256:")).unlink()
    shop.trust()
    assert "has no signature" in refusal(engine, "undo")


@pytest.mark.parametrize("buildkit", ["1", "0"])
def test_the_signature_policy_applies_to_builds(
    shop: Shop, engine: Engine, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, buildkit: str
) -> None:
    monkeypatch.setenv("DOCKER_BUILDKIT", buildkit)

    def build(dockerfile: str, *flags: str) -> str:
        (tmp_path / "Dockerfile").write_text(dockerfile)
        done = engine.cli("build", *flags, str(tmp_path), check=False)
        return f"{done.returncode} {done.stdout}{done.stderr}"

    signed, unsigned = shop.name("web"), shop.name("unsigned")
    assert "has no signature" in build(f"FROM {unsigned}")
    assert "has no signature" in build(f"FROM {signed}\nCOPY --from={unsigned} /bin/sh /copy")
    if buildkit == "1":
        assert "has no signature" in build(f"# syntax={unsigned}\nFROM {signed}")
        assert "cache cannot be imported" in build(f"FROM {signed}\nCOPY Dockerfile /", f"--cache-from={unsigned}")
    set_policy(engine, None)
    assert build(f"FROM {unsigned}").startswith("0 ")
    shop.trust()
    assert "image policy" in build(f"FROM {unsigned}")
    assert build(f"FROM {signed}").startswith("0 ")


def test_a_build_with_pull_verifies_a_base_that_was_pulled_without_a_policy(shop: Shop, engine: Engine) -> None:
    base = shop.publish("base", small("base"), "shop")
    set_policy(engine, None)
    engine.cli("pull", base)
    shop.trust()
    assert UNVERIFIED in engine.cli("buildx", "build", "-", data=f"FROM {base}", check=False).stderr
    engine.cli("buildx", "build", "--pull", "-", data=f"FROM {base}")


def test_the_signature_policy_applies_to_swarm_tasks(shop: Shop, engine: Engine) -> None:
    """A task pulls an image that is here without a verdict, although its digest is pinned."""
    set_policy(engine, None)
    for path in ("web", "unsigned"):
        engine.cli("pull", shop.name(path))
    shop.trust()
    engine.cli("swarm", "init", "--advertise-addr=127.0.0.1")
    try:
        for path in ("web", "unsigned"):
            engine.cli("service", "create", "-d", f"--name={path}", "--restart-condition=none", shop.name(path), "true")
        engine.wait_for(lambda: "Complete" in engine.out("service", "ps", "web"), 60)
        engine.wait_for(lambda: "image policy" in engine.out("service", "ps", "--no-trunc", "unsigned"), 60)
    finally:
        engine.cli("swarm", "leave", "--force")


def test_the_signature_policy_applies_to_plugins(shop: Shop, engine: Engine, tmp_path: Path) -> None:
    name = shop.name("plugin")
    (tmp_path / "rootfs").mkdir()
    interface = {"socket": "plugin.sock", "types": ["docker.volumedriver/1.0"]}
    (tmp_path / "config.json").write_text(json.dumps({"entrypoint": ["/missing"], "interface": interface}))
    engine.cli("plugin", "create", name, str(tmp_path))
    assert UNVERIFIED in refusal(engine, "plugin", "enable", name)
    engine.cli("plugin", "push", name)
    engine.cli("plugin", "rm", name)
    assert "has no signature" in refusal(engine, "plugin", "install", "--disable", name)
    shop.cosign.sign(name, "shop")
    engine.cli("plugin", "install", "--disable", name)
    assert "/missing" in refusal(engine, "plugin", "enable", name)
    engine.cli("plugin", "rm", name)


def test_a_mirror_serves_signatures_but_the_image_name_selects_the_policy(shop: Shop, engine: Engine) -> None:
    key = {"key": shop.cosign.public_key("shop")}
    mirrors = {"registry-mirrors": [f"http://{shop.registry.address}"]}
    config = Path(engine.flags[0].partition("=")[2])
    config.write_text(json.dumps(mirrors))
    try:
        set_policy(engine, {"default": "accept", "repositories": {"docker.io/shop": {"signed-by": [key]}}})
        assert "image policy" in refusal(engine, "pull", "shop/unsigned")
        assert "image policy" in refusal(engine, "pull", "shop/web")
        shop.publish("hub", small("hub"), "shop", "--sign-container-identity=index.docker.io/shop/hub")
        engine.cli("pull", "shop/hub")
    finally:
        config.write_text("{}")


@pytest.mark.parametrize("bundle", [False, True])
def test_keyless(shop: Shop, engine: Engine, tmp_path: Path, bundle: bool) -> None:
    image = small(f"keyless {bundle}")
    name = shop.publish("keyless", image)
    with running_sigstore(tmp_path / "ours") as sigstore, running_sigstore(tmp_path / "theirs") as foreign:
        root = {"trusted-root": str(sigstore.trusted_root)}
        shop.trust({"identity": WORKFLOW, "issuer": GITHUB}, **root)
        shop.cosign.sign_keyless(name, foreign, WORKFLOW, GITHUB, bundle=bundle)
        assert "certificate chain" in refusal(engine, "pull", name)
        sigstore.log_delay_s = 3600  # after the certificate has expired
        shop.cosign.sign_keyless(name, sigstore, WORKFLOW, GITHUB, bundle=bundle)
        assert "certificate chain" in refusal(engine, "pull", name)
        sigstore.log_delay_s = 0
        shop.cosign.sign_keyless(name, sigstore, WORKFLOW, GITHUB, bundle=bundle)
    for signer in (
        {"identity": "carol@example.com", "issuer": GITHUB},
        {"identity": WORKFLOW, "issuer": "https://example.com"},
    ):
        shop.trust(signer, **root)
        assert "who is not trusted" in refusal(engine, "pull", name)
    shop.trust({"identity-regexp": r"https://github\.com/acme/.*", "issuer": GITHUB}, **root)
    engine.cli("create", name)
    signer = signatures(engine, name)[0]["Signer"]
    assert (signer["SubjectAlternativeName"], signer["Issuer"]) == (WORKFLOW, GITHUB)
    assert engine.process is not None
    assert "pydantic" not in Path(f"/proc/{engine.process.pid}/maps").read_text()

    for services in ("certificateAuthorities", "tlogs"):
        retired = json.loads(sigstore.trusted_root.read_text())
        (service,) = retired[services]
        service.get("publicKey", service)["validFor"]["end"] = "2021-01-01T00:00:00Z"
        (tmp_path / "retired.json").write_text(json.dumps(retired))
        shop.trust({"identity": WORKFLOW, "issuer": GITHUB}, **{"trusted-root": str(tmp_path / "retired.json")})
        assert "had already been retired" in refusal(engine, "pull", name)
    shop.trust({"identity": WORKFLOW, "issuer": GITHUB}, **root)

    if not bundle:
        signature = shop.signature("keyless", image)
        _, late, valid = signature["layers"]
        entries = [json.loads(layer["annotations"]["dev.sigstore.cosign/bundle"]) for layer in (late, valid)]
        entries[0]["Payload"]["integratedTime"] = entries[1]["Payload"]["integratedTime"]
        for entry, expected in zip(entries, ("invalid inclusion promise", "inconsistent"), strict=True):
            late["annotations"]["dev.sigstore.cosign/bundle"] = json.dumps(entry)
            shop.attach("keyless", image, {**signature, "layers": [late]}, "keyless")
            assert expected in refusal(engine, "pull", name)
        shop.trust({"identity": WORKFLOW, "issuer": GITHUB}, **{"trusted-root": "/no/root.json"})
        assert "cannot use the trusted root /no/root.json" in refusal(engine, "pull", name)


def test_the_guide(shop: Shop, engine: Engine, tmp_path: Path) -> None:
    replace = {"registry.example.com/shop": f"{shop.registry.address}/guide", **cosign_in_guides()}
    with Guide("guides/signed-images.md", tmp_path, replace) as guide:
        guide.run(engine, **COSIGN_ENVIRONMENT)
