"""SELinux on the host: the labels that its policy has for containers."""

from pathlib import Path

from engine.aggregates.values.container.selinux import SecurityLabels
from engine.config.daemon import ConfigError
from engine.lib.gocompat import regexp

_SETTING = regexp.compile(r'(?m)^\s*(\w+)\s*=\s*"?([^"\s]+)')


def usual_labels(root: Path = Path("/")) -> SecurityLabels | None:
    """Return the labels of lxc_contexts(5); None if SELinux is off. Raises ConfigError if the policy has none."""
    if not (root / "sys/fs/selinux/class/process").exists():
        return None
    policy = _settings(root / "etc/selinux/config").get("SELINUXTYPE", "targeted")
    path = root / f"etc/selinux/{policy}/contexts/lxc_contexts"
    process, mount = (_settings(path).get(key, "") for key in ("process", "file"))
    if min(process.count(":"), mount.count(":")) < 3:
        raise ConfigError(f"selinux-enabled: {path} has no labels with levels for `process` and `file`")
    return SecurityLabels(process=process, mount=mount)


def _settings(path: Path) -> dict[str, str]:
    try:
        return {setting[1]: setting[2] for setting in _SETTING.finditer(path.read_text(errors="replace"))}
    except OSError:
        return {}
