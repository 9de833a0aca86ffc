"""Tolerates files that a running container deletes or replaces while its tree is read."""

import errno


class skip_if_vanished:  # noqa: N801 - used like a function, for each file
    """Omits files that vanish while the tree is read, and those that are too deep for a path, as dockerd does."""

    def __enter__(self) -> None:
        pass

    def __exit__(self, kind: object, error: BaseException | None, _: object) -> bool:
        return isinstance(error, OSError) and error.errno in (
            errno.ENOENT,
            errno.ELOOP,
            errno.ENOTDIR,
            errno.ENAMETOOLONG,
        )
