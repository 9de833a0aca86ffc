"""The attributes of BuildKit's frontend `dockerfile.v0` as values. Source: BuildKit's frontend/dockerui."""

import ipaddress
from collections.abc import Mapping

import msgspec

from engine.formats.dockerfile import platforms
from engine.formats.dockerfile.syntax.errors import DockerfileSyntaxError
from engine.formats.dockerfile.syntax.lint import LintConfig, parse_lint_config
from engine.formats.llb.graph import Resources
from engine.formats.llb.operations import HostAddress, Network, Platform, ProxyEnv, Ulimit
from engine.lib.errors import Rejected
from engine.lib.gocompat import regexp
from engine.lib.gocompat.strconv import boolean
from engine.lib.gocompat.text import csv_fields, quoted

PROXIES = ("http_proxy", "https_proxy", "ftp_proxy", "no_proxy", "all_proxy")
DISABLE_ONBUILD = "BUILDKIT_DISABLE_ONBUILD"
BUILDER_ARGUMENTS = frozenset(
    f"BUILDKIT_{name}"
    for name in (
        "ATTEST_PROVENANCE ATTEST_SBOM BUILD_NAME CACHE_MOUNT_NS CONTEXT_KEEP_GIT_DIR DISABLE_ONBUILD DOCKERFILE_CHECK "
        "INLINE_CACHE MULTI_PLATFORM SANDBOX_HOSTNAME SBOM_SCAN_CONTEXT SBOM_SCAN_STAGE SYNTAX"
    ).split()
)
"""The build arguments that the builder or its client acts on. Others that begin with `BUILDKIT_` get a warning."""
_MODES = {"": "default", "default": "default", "pull": "pull", "local": "local"}
_NETWORKS = {"": Network.SANDBOX, "sandbox": Network.SANDBOX, "none": Network.NONE, "host": Network.HOST}
_ULIMITS = frozenset(
    "core cpu data fsize locks memlock msgqueue nice nofile nproc rss rtprio rttime sigpending stack".split()
)
_CPUS_MAX = 8192


class Options(msgspec.Struct, frozen=True, kw_only=True):
    """The options of one build.

    Attributes:
        platforms: The requested platforms; empty for the host's.
        uncached: The stages of `--no-cache`: () for all, None for none.
        cache_namespace: The prefix for the ids of cache mounts.
        checks: Replaces the file's own `# check=`.
    """

    arguments: Mapping[str, str] = {}
    labels: Mapping[str, str] = {}
    target: str = ""
    platforms: tuple[Platform, ...] = ()
    is_multi_platform: bool = False
    resolve_mode: str = "default"
    uncached: tuple[str, ...] | None = None
    network: Network = Network.SANDBOX
    hosts: tuple[HostAddress, ...] = ()
    hostname: str = ""
    shm_size: int = 0
    ulimits: tuple[Ulimit, ...] = ()
    cgroup_parent: str = ""
    resources: Resources | None = None
    cache_namespace: str = ""
    checks: LintConfig | None = None
    is_classic: bool = False

    def is_uncached(self, stage: str) -> bool:
        if self.uncached is None:
            return False
        return not self.uncached or stage.lower() in (name.lower() for name in self.uncached)

    @property
    def proxies(self) -> ProxyEnv | None:
        """Return the proxy variables for every RUN."""
        variables = {name.lower(): self.arguments[name] for name in sorted(self.arguments) if name.lower() in PROXIES}
        return ProxyEnv(**variables) if variables else None


def parse_options(attributes: Mapping[str, str], host: Platform, *, is_classic: bool = False) -> Options:
    """Parse the frontend's attributes. Raises DockerfileSyntaxError."""
    arguments = _with_prefix(attributes, "build-arg:")
    target_platforms = tuple(
        _platform(text, host) for text in attributes.get("platform", "").split(",") if attributes.get("platform")
    )
    return Options(
        arguments=arguments,
        labels=_with_prefix(attributes, "label:"),
        target=attributes.get("target", ""),
        platforms=target_platforms,
        is_multi_platform=_multi_platform(attributes, arguments, len(target_platforms) > 1),
        resolve_mode=_choice(_MODES, attributes.get("image-resolve-mode", ""), "image-resolve-mode:"),
        uncached=tuple(name for name in attributes["no-cache"].split(",") if name)
        if "no-cache" in attributes
        else None,
        network=_choice(_NETWORKS, attributes.get("force-network-mode", ""), "netmode"),
        hosts=_hosts(attributes.get("add-hosts", "")),
        hostname=arguments.get("BUILDKIT_SANDBOX_HOSTNAME") or attributes.get("hostname", ""),
        shm_size=_shm_size(attributes.get("shm-size", "")),
        ulimits=_ulimits(attributes.get("ulimit", "")),
        cgroup_parent=attributes.get("cgroup-parent", ""),
        resources=_resources(attributes),
        cache_namespace=arguments.get("BUILDKIT_CACHE_MOUNT_NS", ""),
        checks=_checks(arguments),
        is_classic=is_classic,
    )


def _with_prefix(attributes: Mapping[str, str], prefix: str) -> Mapping[str, str]:
    return {name.removeprefix(prefix): value for name, value in attributes.items() if name.startswith(prefix)}


def _platform(text: str, host: Platform) -> Platform:
    try:
        return platforms.normalized(platforms.parse(text, host))
    except Rejected as error:
        raise DockerfileSyntaxError(f"failed to parse target platform {text}: {error}") from error


def _multi_platform(attributes: Mapping[str, str], arguments: Mapping[str, str], is_several: bool) -> bool:
    text = arguments.get("BUILDKIT_MULTI_PLATFORM") or attributes.get("multi-platform", "")
    if not text:
        return is_several
    try:
        is_enabled = boolean(text)
    except ValueError:
        raise DockerfileSyntaxError(f"invalid boolean value for multi-platform: {text}") from None
    if is_several and not is_enabled:
        raise DockerfileSyntaxError("conflicting config: returning multiple target platforms is not allowed")
    return is_enabled


def _choice[T](choices: Mapping[str, T], text: str, description: str) -> T:
    if text not in choices:
        raise DockerfileSyntaxError(f"invalid {description} {text}")
    return choices[text]


def _hosts(text: str) -> tuple[HostAddress, ...]:
    hosts = []
    for field in _fields(text, "failed to parse additional hosts"):
        name, equals, address = field.lower().partition("=")
        if not equals:
            raise DockerfileSyntaxError(f"failed to parse additional hosts: invalid key-value pair {field}")
        try:
            hosts.append(HostAddress(host=name, ip=str(ipaddress.ip_address(address))))
        except ValueError:
            raise DockerfileSyntaxError(f"failed to parse additional hosts: failed to parse IP {address}") from None
    return tuple(hosts)


def _fields(text: str, error_prefix: str) -> tuple[str, ...]:
    try:
        return csv_fields(text) if text else ()
    except ValueError as error:
        raise DockerfileSyntaxError(f"{error_prefix}: {error}") from error


def _shm_size(text: str) -> int:
    return _number(text, "failed to parse shm size: strconv.ParseInt: parsing {}: invalid syntax") if text else 0


def _number(text: str, error_template: str) -> int:
    """Return a 64-bit integer."""
    if not regexp.fullmatch(r"[+-]?[0-9]{1,19}", text) or abs(int(text)) >= 1 << 63:
        raise DockerfileSyntaxError(error_template.format(quoted(text)))
    return int(text)


def _ulimits(text: str) -> tuple[Ulimit, ...]:
    """`nofile=1024:2048,core=0`."""
    ulimits = []
    for field in _fields(text, "failed to parse ulimit"):
        name, equals, limits = field.partition("=")
        if not equals:
            raise DockerfileSyntaxError(f"failed to parse ulimit: invalid ulimit argument: {field}")
        if name not in _ULIMITS:
            raise DockerfileSyntaxError(f"failed to parse ulimit: invalid ulimit type: {name}")
        soft, colon, hard = limits.partition(":")
        numbers = [
            _number(limit, "failed to parse ulimit: strconv.ParseInt: parsing {}: invalid syntax")
            for limit in (soft, hard if colon else soft)
        ]
        if numbers[1] != -1 and (numbers[0] > numbers[1] or numbers[0] == -1):
            raise DockerfileSyntaxError(
                "failed to parse ulimit: ulimit soft limit must be less than or equal to hard limit: "
                f"{numbers[0]} > {numbers[1]}"
            )
        ulimits.append(Ulimit(name=name, soft=numbers[0], hard=numbers[1]))
    return tuple(ulimits)


def _resources(attributes: Mapping[str, str]) -> Resources | None:
    """Return the limits of each RUN, which are not part of its key."""
    limits: dict[str, int | str] = {}
    for name, key in (
        ("memory", "memory"),
        ("memswap", "memory_swap"),
        ("cpushares", "cpu_shares"),
        ("cpuperiod", "cpu_period"),
        ("cpuquota", "cpu_quota"),
    ):
        if text := attributes.get(name, ""):
            message = f"failed to parse resource limits: invalid {name} value: {text}"
            number = _number(text, message.replace("{", "{{").replace("}", "}}"))
            if number <= 0 and not (name == "memswap" and number == -1):
                valid_range = "-1 (unlimited) or > 0" if name == "memswap" else "> 0"
                raise DockerfileSyntaxError(f"{message}: must be {valid_range}")
            limits[key] = number
    for name, key in (("cpusetcpus", "cpuset_cpus"), ("cpusetmems", "cpuset_mems")):
        if text := attributes.get(name, ""):
            _check_cpus(name, text)
            limits[key] = text
    return msgspec.convert(limits, Resources) if limits else None


def _check_cpus(name: str, text: str) -> None:
    for part in filter(None, (part.strip() for part in text.split(","))):
        first, dash, last = (bound.strip() for bound in part.partition("-"))
        numbers = [
            int(bound) if regexp.fullmatch("[0-9]{1,9}", bound) else -1 for bound in (first, last if dash else first)
        ]
        if not 0 <= numbers[0] <= numbers[1] <= _CPUS_MAX:
            kind = "range" if dash else "element"
            raise DockerfileSyntaxError(
                f"failed to parse resource limits: invalid {name} value: {text}: invalid cpuset {kind} {quoted(part)}"
            )


def _checks(arguments: Mapping[str, str]) -> LintConfig | None:
    if "BUILDKIT_DOCKERFILE_CHECK" not in arguments:
        return None
    try:
        return parse_lint_config(arguments["BUILDKIT_DOCKERFILE_CHECK"])
    except DockerfileSyntaxError as error:
        raise error.within("failed to parse build-arg:BUILDKIT_DOCKERFILE_CHECK") from None
