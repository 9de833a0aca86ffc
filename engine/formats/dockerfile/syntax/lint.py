"""The rules for Dockerfiles, and which of them are active.

Rules, messages and URLs are BuildKit's (frontend/dockerfile/linter/ruleset.go). A file selects rules with `#
check=skip=RULE,...;error=true;experimental=RULE,...`, an instruction with the same comment directly above it.
"""

from collections.abc import Sequence

import msgspec

from engine.formats.dockerfile.syntax.directives import DirectiveReader
from engine.formats.dockerfile.syntax.errors import DockerfileSyntaxError, Ranges
from engine.lib.gocompat.strconv import boolean
from engine.lib.gocompat.text import quoted

_ADDRESS = "https://docs.docker.com/go/dockerfile/rule/"


class Rule(msgspec.Struct, frozen=True, kw_only=True):
    """A lint rule. `text` is its message, with `{}` for each subject."""

    name: str
    description: str
    text: str
    slug: str = ""
    is_experimental: bool = False

    @property
    def url(self) -> str:
        return f"{_ADDRESS}{self.slug}/" if self.slug else ""


class Finding(msgspec.Struct, frozen=True, kw_only=True):
    """A violation of a rule. `detail` is the message for this position."""

    rule: Rule
    detail: str
    ranges: Ranges = ()

    @property
    def short(self) -> str:
        """Return one line, as builds print it."""
        line = self.ranges[0].start.line if self.ranges else 0
        return f"{self.rule.name}: {self.detail}" + (f" (line {line})" if line else "")


class LintConfig(msgspec.Struct, frozen=True, kw_only=True):
    """The active rules. With `is_error`, a build with findings fails."""

    skips_all: bool = False
    skipped: frozenset[str] = frozenset()
    all_experimental: bool = False
    experimental: frozenset[str] = frozenset()
    is_error: bool = False

    def allows(self, rule: Rule) -> bool:
        if rule.is_experimental:
            return self.all_experimental or rule.name in self.experimental
        return not self.skips_all and rule.name not in self.skipped

    def merged(self, other: LintConfig) -> LintConfig:
        return LintConfig(
            skips_all=self.skips_all or other.skips_all,
            skipped=self.skipped | other.skipped,
            all_experimental=self.all_experimental or other.all_experimental,
            experimental=self.experimental | other.experimental,
            is_error=self.is_error,
        )


class Linter:
    """Collects findings. `within` returns one that shares them but applies an instruction's own comment."""

    def __init__(self, config: LintConfig, findings: list[Finding] | None = None) -> None:
        self.config = config
        self.findings: list[Finding] = [] if findings is None else findings

    def within(self, comments: Sequence[str]) -> Linter:
        for comment in comments:
            directive = DirectiveReader("").read(comment)
            if directive is not None and directive.name == "check":
                try:
                    config = parse_lint_config(directive.value.partition(" ")[0])
                except DockerfileSyntaxError:
                    return self
                return Linter(self.config.merged(config), self.findings)
        return self

    def report(self, rule: Rule, ranges: Ranges, *subjects: str) -> None:
        if self.config.allows(rule):
            self.findings.append(Finding(rule=rule, detail=rule.text.format(*subjects), ranges=ranges))

    def raise_if_fatal(self) -> None:
        """Raise DockerfileSyntaxError if findings are errors."""
        if self.config.is_error and self.findings:
            names = dict.fromkeys(finding.rule.name for finding in self.findings)
            raise DockerfileSyntaxError(f"lint violation found for rules: {', '.join(names)}")


def parse_lint_config(text: str) -> LintConfig:
    """Parse `skip=A,B;experimental=all;error=true`. Raises DockerfileSyntaxError."""
    config: dict[str, frozenset[str] | bool] = {}
    for option in text.strip().split(";", 2) if text.strip() else ():
        key, equals, value = option.partition("=")
        key = key.strip()
        value = value.strip()
        if not equals:
            raise DockerfileSyntaxError(f"invalid check option {quoted(option)}")
        names = frozenset(name.strip() for name in value.split(","))
        if key == "skip":
            config |= {"skips_all": True} if value == "all" else {"skipped": names}
        elif key == "experimental":
            config |= {"all_experimental": True} if value == "all" else {"experimental": names}
        elif key == "error":
            try:
                config["is_error"] = boolean(value)
            except ValueError as error:
                raise DockerfileSyntaxError(f"failed to parse check option {quoted(option)}: {error}") from error
        else:
            raise DockerfileSyntaxError(f"invalid check option {quoted(key)}")
    return msgspec.convert(config, LintConfig)


STAGE_NAME_CASING = Rule(
    name="StageNameCasing",
    slug="stage-name-casing",
    description="Stage names should be lowercase",
    text="Stage name '{}' should be lowercase",
)
FROM_AS_CASING = Rule(
    name="FromAsCasing",
    slug="from-as-casing",
    description="The 'as' keyword should match the case of the 'from' keyword",
    text="'{}' and '{}' keywords' casing do not match",
)
NO_EMPTY_CONTINUATION = Rule(
    name="NoEmptyContinuation",
    slug="no-empty-continuation",
    description="Empty continuation lines will become errors in a future release",
    text="Empty continuation line",
)
CONSISTENT_INSTRUCTION_CASING = Rule(
    name="ConsistentInstructionCasing",
    slug="consistent-instruction-casing",
    description="All commands within the Dockerfile should use the same casing (either upper or lower)",
    text="Command '{}' should match the case of the command majority ({})",
)
DUPLICATE_STAGE_NAME = Rule(
    name="DuplicateStageName",
    slug="duplicate-stage-name",
    description="Stage names should be unique",
    text="Duplicate stage name {}, stage names should be unique",
)
RESERVED_STAGE_NAME = Rule(
    name="ReservedStageName",
    slug="reserved-stage-name",
    description="Reserved words should not be used as stage names",
    text="Stage name should not use the same name as reserved stage {}",
)
JSON_ARGS_RECOMMENDED = Rule(
    name="JSONArgsRecommended",
    slug="json-args-recommended",
    description="JSON arguments recommended for ENTRYPOINT/CMD to prevent unintended behavior related to OS signals",
    text="JSON arguments recommended for {} to prevent unintended behavior related to OS signals",
)
MAINTAINER_DEPRECATED = Rule(
    name="MaintainerDeprecated",
    slug="maintainer-deprecated",
    description="The MAINTAINER instruction is deprecated, use a label instead to define an image author",
    text="Maintainer instruction is deprecated in favor of using label",
)
UNDEFINED_ARG_IN_FROM = Rule(
    name="UndefinedArgInFrom",
    slug="undefined-arg-in-from",
    description="FROM command must use declared ARGs",
    text="FROM argument '{}' is not declared{}",
)
WORKDIR_RELATIVE_PATH = Rule(
    name="WorkdirRelativePath",
    slug="workdir-relative-path",
    description=(
        "Relative workdir without an absolute workdir declared within the build can have unexpected results if the "
        "base image changes"
    ),
    text="Relative workdir {} can have unexpected results if the base image changes",
)
UNDEFINED_VAR = Rule(
    name="UndefinedVar",
    slug="undefined-var",
    description="Variables should be defined before their use",
    text="Usage of undefined variable '${}'{}",
)
MULTIPLE_INSTRUCTIONS_DISALLOWED = Rule(
    name="MultipleInstructionsDisallowed",
    slug="multiple-instructions-disallowed",
    description="Multiple instructions of the same type should not be used in the same stage",
    text="Multiple {} instructions should not be used in the same stage because only the last one will be used",
)
LEGACY_KEY_VALUE_FORMAT = Rule(
    name="LegacyKeyValueFormat",
    slug="legacy-key-value-format",
    description="Legacy key/value format with whitespace separator should not be used",
    text='"{0} key=value" should be used instead of legacy "{0} key value" format',
)
INVALID_BASE_IMAGE_PLATFORM = Rule(
    name="InvalidBaseImagePlatform",
    description="Base image platform does not match expected target platform",
    text="Base image {} was pulled with platform {}, expected {} for current build",
)
REDUNDANT_TARGET_PLATFORM = Rule(
    name="RedundantTargetPlatform",
    slug="redundant-target-platform",
    description=("Setting platform to predefined $TARGETPLATFORM in FROM is redundant as this is the default behavior"),
    text="Setting platform to predefined {} in FROM is redundant as this is the default behavior",
)
SECRETS_USED_IN_ARG_OR_ENV = Rule(
    name="SecretsUsedInArgOrEnv",
    slug="secrets-used-in-arg-or-env",
    description="Sensitive data should not be used in the ARG or ENV commands",
    text="Do not use ARG or ENV instructions for sensitive data ({} {})",
)
INVALID_DEFAULT_ARG_IN_FROM = Rule(
    name="InvalidDefaultArgInFrom",
    slug="invalid-default-arg-in-from",
    description="Default value for global ARG results in an empty or invalid base image name",
    text="Default value for ARG {} results in empty or invalid base image name",
)
FROM_PLATFORM_FLAG_CONST_DISALLOWED = Rule(
    name="FromPlatformFlagConstDisallowed",
    slug="from-platform-flag-const-disallowed",
    description="FROM --platform flag should not use a constant value",
    text="FROM --platform flag should not use constant value {}",
)
COPY_IGNORED_FILE = Rule(
    name="CopyIgnoredFile",
    slug="copy-ignored-file",
    description="Attempting to Copy file that is excluded by .dockerignore",
    text="Attempting to {} file {} that is excluded by .dockerignore",
)
INVALID_DEFINITION_DESCRIPTION = Rule(
    name="InvalidDefinitionDescription",
    slug="invalid-definition-description",
    description=(
        "Comment for build stage or argument should follow the format: `# <arg/stage name> <description>`. If this "
        "is not intended to be a description comment, add an empty line or comment between the instruction and the "
        "comment."
    ),
    text="Comment for {} should follow the format: `# {} <description>`",
    is_experimental=True,
)
EXPOSE_PROTO_CASING = Rule(
    name="ExposeProtoCasing",
    slug="expose-proto-casing",
    description="Protocol in EXPOSE instruction should be lowercase",
    text="Defined protocol '{}' in EXPOSE instruction should be lowercase",
)
EXPOSE_INVALID_FORMAT = Rule(
    name="ExposeInvalidFormat",
    slug="expose-invalid-format",
    description=(
        "IP address and host-port mapping should not be used in EXPOSE instruction. This will become an error in a "
        "future release"
    ),
    text="EXPOSE instruction should not define an IP address or host-port mapping, found '{}'",
)
