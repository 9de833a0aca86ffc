"""Writes tar archives entry by entry."""

import io
import tarfile


def archive(*entries: tuple[str, dict[str, object]], data: bytes = b"", format: int = tarfile.PAX_FORMAT) -> bytes:
    """Return a tar of (name, TarInfo attributes); regular files have `data` or their own `data`."""
    out = io.BytesIO()
    with tarfile.open(fileobj=out, mode="w", format=format) as tar:
        for name, attributes in entries:
            entry = tarfile.TarInfo(name)
            content = attributes.pop("data", data)
            for key, value in attributes.items():
                setattr(entry, key, value)
            if entry.isreg():
                entry.size = len(content)  # type: ignore[arg-type]
            tar.addfile(entry, io.BytesIO(content))  # type: ignore[arg-type]
    return out.getvalue()


LINK: dict[str, object] = {"type": tarfile.SYMTYPE}
