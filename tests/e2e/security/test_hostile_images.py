"""What an image says is input. It decides nothing about the mode of `/`, other containers, or the engine's output."""

import io
import json
import tarfile
from typing import Any
from urllib.parse import quote

import pytest
from hypothesis import Phase, example, given, settings
from hypothesis import strategies as st

from engine.aggregates.values.condition import Condition
from tests.sampling import sample_size
from tests.support.engine import Engine, running_engine
from tests.support.images import add, busybox_layer, image_of
from tests.support.security.escapes import entry, layer, load
from tests.support.upgrade import one_service

pytestmark = pytest.mark.root


@pytest.mark.slow
@pytest.mark.parametrize("mode", [0o700, 0o555])
def test_an_image_cannot_choose_the_mode_or_the_owner_of_the_root(engine: Engine, mode: int) -> None:
    load(engine, "closed", layer(entry("./", tarfile.DIRTYPE, mode=mode, uid=7, gid=7), entry("file")))
    assert engine.out("run", "--rm", "--user=1000", "closed", "stat", "-c", "%a %u:%g", "/") == "755 0:0"
    engine.cli("run", "--rm", "--cap-drop=ALL", "closed", "mkdir", "/data")
    dockerfile = "FROM closed\nUSER 1000\nRUN test \"$(stat -c '%a %u:%g' /)\" = '755 0:0'\n"
    engine.cli("build", "--quiet", "-", data=dockerfile)


FORGED = "x\x1b[2K\nWARNING: forged"
_LABELS = (
    "ishmael.keep", "ishmael.snapshot", "ishmael.on-unhealthy", "com.docker.swarm.task.id", "com.docker.compose.hook",
    "com.docker.compose.oneoff", "com.docker.compose.config-hash", "com.docker.compose.project",
    "com.docker.compose.service", "com.docker.compose.depends_on", f"ishmael.{FORGED}",
)  # fmt: skip
_texts = st.sampled_from(["", "shop", "True", "false", FORGED, "a\0b", "\u202e", "-1", "../..", "9" * 30])
hostile_configs = st.fixed_dictionaries(
    {},
    optional={
        "Labels": st.dictionaries(st.sampled_from(_LABELS), _texts),
        "Volumes": st.dictionaries(_texts.map("/".__add__), st.just({}), max_size=2),
        "User": _texts,
        "WorkingDir": _texts.map("/".__add__),
        "StopSignal": _texts,
        "Healthcheck": st.builds(lambda text: {"Test": ["CMD", text], "Interval": 10**7, "Retries": 1}, _texts),
    },
)


@pytest.mark.slow
def test_no_configuration_of_an_image_steers_the_engine_or_forges_its_output() -> None:
    with running_engine("--dependency-timeout=1") as engine:
        engine.load_busybox()
        one_service.up(engine, "shop", "--stop-timeout=0", "busybox", "sleep", "1000")

        @settings(
            max_examples=sample_size(25, long=500),
            deadline=None,
            database=None,
            phases=[Phase.explicit, Phase.generate],
        )
        @given(hostile_configs)
        @example({"Labels": {"com.docker.compose.hook": "x", "com.docker.compose.project": "shop"}})
        @example({"Volumes": {"/a\0b": {}}})
        @example({"User": FORGED})
        def check(config: dict[str, Any]) -> None:
            engine.request("POST", "/images/load", image_of(busybox_layer(), **config).docker_archive("hostile:latest"))
            body = {"Image": "hostile", "Cmd": ["sleep", "1000"], "Labels": {"ishmael.keep": "true"}}
            status, answer = engine.request(
                "POST", "/containers/create?name=guest", body | {"HostConfig": {"RestartPolicy": {"Name": "always"}}}
            )
            assert status in (201, 400), answer
            if status == 400:
                return
            try:
                assert engine.request("DELETE", "/containers/guest")[0] == 403, "the label no longer protects it"
                with one_service.upgrading(engine, "shop") as headers:
                    assert engine.request("POST", "/containers/guest/start")[0] != 409, "it counts as part of shop"
                    assert one_service.end_up(engine, "shop", headers, 1)["ExitCode"] == 3
                assert engine.request("GET", "/containers/guest/json")[0] == 200
                for text in (*json.loads(answer)["Warnings"], *engine.json("/info")["Warnings"]):
                    assert text.isprintable(), text
            finally:
                engine.request("POST", "/containers/guest/stop?t=0")
                engine.post("/containers/prune?filters=" + quote('{"protected":["guest"]}'))

        check()


def test_a_condition_escapes_the_text_that_it_quotes() -> None:
    assert Condition(kind="failing", subject=FORGED, cause=FORGED, remedy=FORGED).sentence.isprintable()


def test_an_archive_whose_index_is_empty_is_loaded_from_its_manifest_or_refused(engine: Engine) -> None:
    image = image_of(busybox_layer(), Env=["SAVED_BY=25"])

    def with_empty_index(archive: bytes) -> bytes:
        buffer = io.BytesIO(archive)
        with tarfile.open(fileobj=buffer, mode="a" if archive else "w") as tar:
            add(tar, "oci-layout", b'{"imageLayoutVersion":"1.0.0"}')
            add(tar, "index.json", b'{"schemaVersion":2,"manifests":null}')
        return buffer.getvalue()

    assert b"it contains no image" in engine.request("POST", "/images/load", with_empty_index(b""))[1]
    answer = engine.request("POST", "/images/load", with_empty_index(image.docker_archive()))[1]
    assert f"Loaded image ID: {image.image_id}".encode() in answer


@pytest.mark.parametrize("config", [{"User": FORGED}, {"Entrypoint": [FORGED]}], ids=["user", "entrypoint"])
def test_the_error_of_a_start_passes_no_control_characters_of_the_image(engine: Engine, config: dict[str, Any]) -> None:
    engine.request("POST", "/images/load", image_of(busybox_layer(), **config).docker_archive("forging:latest"))
    container_id = engine.out("create", "forging", "true")
    started = engine.cli("start", container_id, check=False)
    recorded = engine.out("inspect", "--format", "{{.State.Error}}", container_id)
    engine.cli("rm", container_id)
    assert started.returncode
    for text in (started.stderr, recorded):
        assert r"x\x1b[2K\nWARNING" in text and "\x1b" not in text, text
