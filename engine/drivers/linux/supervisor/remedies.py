"""Messages for features of the kernel that a host lacks or withholds. Each names the feature and the remedy."""

import errno
import os

NESTING = "give the engine's own container --privileged, or turn on nesting for its LXC guest"


def for_namespaces(error: OSError, kinds: str) -> OSError:
    """Explain a failed `clone` or `unshare`. `kinds` is what it was to create, such as "a network namespace"."""
    remedies = {
        errno.ENOSPC: "raise the sysctls user.max_*_namespaces",
        errno.EINVAL: "use a kernel that was built with all kinds of namespaces",
        errno.EPERM: NESTING,
        errno.ENOSYS: NESTING,
    }
    return _explained(error, f"cannot create {kinds}", remedies)


def for_mount(error: OSError, kind: str) -> OSError:
    """Explain why a new file system of a type such as `proc` could not be mounted."""
    remedies = {errno.ENODEV: f"use a kernel that has {kind}, or load its module", errno.EPERM: NESTING}
    return _explained(error, f"cannot mount {kind}", remedies | {errno.EACCES: NESTING})


def for_keyring(error: OSError) -> OSError:
    """Explain why a container could not get its session keyring."""
    remedies = {errno.EDQUOT: "raise the host's sysctls kernel.keys.maxkeys and maxbytes", errno.EPERM: NESTING}
    return _explained(error, "cannot create a session keyring", remedies)


def _explained(error: OSError, failure: str, remedies: dict[int, str]) -> OSError:
    """Return an error whose `strerror` is the whole message."""
    number = error.errno or 0
    remedy = f": {remedies[number]}" if number in remedies else ""
    return OSError(number, f"{failure}: {os.strerror(number).lower()}{remedy}")
