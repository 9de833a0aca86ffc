"""Messages for errors that no driver has explained."""

import errno

from engine.lib.errors import describe_unexpected


def test_a_refusal_by_the_host_is_no_internal_error() -> None:
    message = describe_unexpected(OSError(errno.EROFS, "Read-only file system", "/proc/sys/x"))
    assert message.startswith("the host refused: /proc/sys/x: read-only file system; if the engine runs in a container")
    assert "load its module" in describe_unexpected(OSError(errno.EAFNOSUPPORT, "Address family not supported"))


def test_a_full_disk_and_a_lack_of_descriptors_are_no_internal_errors() -> None:
    message = describe_unexpected(OSError(errno.ENOSPC, "No space left on device", "/data/hosts"))
    assert message == "the host refused: /data/hosts: no space left on device; free some space on that disk"
    assert "LimitNOFILE" in describe_unexpected(OSError(errno.EMFILE, "Too many open files"))


def test_an_unexpected_exception_is_an_internal_error() -> None:
    for error in (KeyError("x"), OSError(errno.EBADF, "Bad file descriptor")):
        assert describe_unexpected(error) == f"internal error: {error!r}"
