"""Whatever a cache, a frontend or a client sends is read, or refused in words."""

import json
from contextlib import suppress

import pytest
from hypothesis import given
from hypothesis import strategies as st

from engine.builder.documents.cache_format import FIELD, parse_cache
from engine.builder.documents.frontend_results import BASE_CONFIG, CONFIG, EPOCH, PLATFORMS, images_of
from engine.builder.documents.outputs import Exporter, attestations_of, cache_output_of, output_of
from engine.builder.documents.redaction import without_arguments, without_values
from engine.builder.exporters.image_document import with_layers
from engine.formats.llb.graph import Graph
from engine.formats.llb.operations import Platform, Source
from engine.formats.llb.source_policy import CONVERT, DENY, MATCHES, REGEX, Constraint, PolicyRule, Selector, checked
from engine.lib.errors import Rejected
from engine.lib.rpc.proto import buildkit_pb2 as pb
from tests.support.cpu_time import cpu_time_s

NAMES = st.sampled_from(f"{FIELD} key layers made_at rootfs diff_ids Platforms ID Platform os history created".split())
VALUES = st.recursive(
    st.none() | st.integers() | st.text(max_size=4),
    lambda inner: st.lists(inner, max_size=2) | st.dictionaries(NAMES, inner, max_size=3),
    max_leaves=6,
)
DOCUMENTS = st.binary(max_size=9) | st.dictionaries(NAMES, VALUES, max_size=3).map(
    lambda document: json.dumps(document).encode()
)
ATTRIBUTES = st.sampled_from("name push mode compression-level source-date-epoch annotation-x.y attest:sbom".split())
PATTERNS = st.text("ab*$1{}(\\", max_size=6)


@given(DOCUMENTS)
def test_any_cache_document_is_parsed_or_refused(body: bytes) -> None:
    with suppress(Rejected):
        parse_cache(body)


@given(st.dictionaries(st.sampled_from((CONFIG, BASE_CONFIG, EPOCH, PLATFORMS)), DOCUMENTS))
def test_any_frontend_result_is_parsed_or_refused(metadata: dict[str, bytes]) -> None:
    with suppress(Rejected):
        for image in images_of(pb.Result(metadata=metadata), lambda _: Graph(), Platform(os="linux")):
            with_layers(image.config, (), 1, image.base_config)


@given(st.dictionaries(ATTRIBUTES, st.text(max_size=12), max_size=2))
def test_any_attributes_are_parsed_or_refused(attributes: dict[str, str]) -> None:
    with suppress(Rejected):
        attestations_of(attributes)
        output_of(exporter := Exporter(type="image", attributes=attributes), 0)
        cache_output_of(exporter)


@given(st.integers(0, 3), st.integers(0, 3), PATTERNS, PATTERNS, PATTERNS)
def test_any_policy_is_parsed_or_refused(action: int, kind: int, pattern: str, update: str, source: str) -> None:
    rule = PolicyRule(action=action, selector=Selector(identifier=pattern, kind=kind), update=Source(identifier=update))
    with suppress(Rejected):
        checked(Source(identifier=source), (rule,))


def test_a_policy_may_use_regular_expressions() -> None:
    insecure = Constraint(key="git.fullurl", value="^http:", condition=MATCHES)
    rules = (
        PolicyRule(
            action=CONVERT, selector=Selector(identifier="//hub/([a-z]+):", kind=REGEX), update=Source("//own/$1:")
        ),
        PolicyRule(action=DENY, selector=Selector(identifier="git://*", constraints=(insecure,))),
    )
    assert checked(Source("docker-image://hub/web:1"), rules) == Source("docker-image://own/web:1")
    assert checked(Source("git://a", {"git.fullurl": "https://a"}), rules)
    with pytest.raises(Rejected, match="denied by policy"):
        checked(Source("git://a", {"git.fullurl": "http://a"}), rules)


@pytest.mark.parametrize(
    "url",
    ["https://evil/a/b", "https://good@evil/a/b", "https://evil#@good/a/b", "git@evil:a/b", "https://good/a/../c"],
)
def test_a_policy_judges_the_repository_that_is_fetched(url: str) -> None:
    rules = (
        PolicyRule(action=DENY, selector=Selector(identifier="*")),
        PolicyRule(selector=Selector(identifier="git://good/a/*")),
    )
    for allowed in ("https://me@good/a/b", "git@good:a/b"):
        source = Source("git://good/a/b#main", {"git.fullurl": allowed})
        assert checked(source, rules) == source
    with pytest.raises(Rejected, match="denied by policy"):
        checked(Source("git://good/a/b#main", {"git.fullurl": url}), rules)


def test_a_converted_repository_is_not_fetched_from_its_former_url() -> None:
    rule = PolicyRule(action=CONVERT, selector=Selector(identifier="git://old/*"), update=Source("git://new/${1}"))
    assert checked(Source("git://old/a", {"git.fullurl": "https://old/a"}), (rule,)) == Source("git://new/a")


def test_the_log_gets_no_secret_of_the_options() -> None:
    options = {"build-arg:A": "swordfish", "context": "https://me:swordfish@host/a.git", "cache-imports": "swordfish"}
    assert "swordfish" not in str(without_values(options))
    assert without_arguments("RUN get swordfish http://token@host", options) == "RUN get $A http://xxxxx@host"


def test_the_history_gets_the_name_that_a_user_gave_a_build() -> None:
    options = {"build-arg:BUILDKIT_BUILD_NAME": "nightly"}
    assert without_values(options) == options


def test_thousands_of_arguments_are_hidden_in_little_time() -> None:
    options = {f"build-arg:A{number}": f"value-{number:05}" for number in range(3000)}
    options["build-arg:LONG"] = "value-00001 value-00002"
    text = " ".join(options.values())
    assert cpu_time_s(lambda: without_arguments(text, options)) < 1
    hidden = without_arguments(text, options)
    assert hidden.startswith("$A0 $LONG $A3 $A4 ")
    assert "value" not in hidden


@pytest.mark.parametrize(
    ("config", "missing"), [(b'{"architecture": "amd64"}', "os"), (b'{"os": "linux"}', "architecture")]
)
def test_a_configuration_without_a_platform_is_not_exported(config: bytes, missing: str) -> None:
    with pytest.raises(Rejected, match=f"invalid image config for export: missing {missing}"):
        with_layers(config, (), None)
