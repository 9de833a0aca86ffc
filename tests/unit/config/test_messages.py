"""The engine's log for users: one line per record, and no passwords."""

import io
import logging
import sys

import pytest

from engine.config import options
from engine.config.daemon import ConfigError
from engine.lib.printable import LineFormatter, without_password

SECRET = "s3cr3t"


def test_a_record_is_one_line_whatever_it_quotes() -> None:
    """The log contains names and messages from containers, images and registries."""
    written = io.StringIO()
    handler = logging.StreamHandler(written)
    handler.setFormatter(LineFormatter())
    logger = logging.Logger("test")
    logger.addHandler(handler)
    logger.warning("container %s is gone", 'x"\nlevel=ERROR msg="forged\x1b[2J\u202e')
    line = r'level=warning msg="container x\"\nlevel=ERROR msg=\"forged\x1b[2J\u202e is gone"'
    assert written.getvalue().partition('+00:00" ')[2] == line + " logger=test\n"
    try:
        raise ValueError("a\nlevel=ERROR forged\x1b")  # noqa: TRY301 - for a traceback
    except ValueError:
        logger.error("failed", exc_info=sys.exc_info())
    assert all(line.startswith(("time=", "  ")) and line.isprintable() for line in written.getvalue().splitlines())
    assert written.getvalue().count("\ntime=") == 1


@pytest.mark.parametrize(
    ("flags", "text"),
    [
        (("--http-proxy", f"http://me:{SECRET}@proxy"), f'{{"http-proxy": "http://me:{SECRET}@other"}}'),
        (("--https-proxy", f"me:{SECRET}@proxy"), f'{{"proxies": {{"https-proxy": "http://me:{SECRET}@other"}}}}'),
        (("--log-opt", f"splunk-token={SECRET}"), f'{{"log-opts": {{"splunk-token": "{SECRET}"}}}}'),
        (("--registry-mirror", f"https://me:{SECRET}@mirror"), ""),
        (("--registry-mirror", f"https://me:{SECRET}@m"), f'{{"registry-mirrors": ["https://me:{SECRET}@m"]}}'),
        (("--host", f"ftp://me:{SECRET}@host"), ""),
        (("--mtu", f"http://me:{SECRET}@host"), ""),
    ],
)
def test_no_message_shows_a_password(flags: tuple[str, ...], text: str) -> None:
    """The error for an option that is given twice contains both values."""
    fields = {name: value for name, value in vars(options.parser().parse_args(flags)).items() if "-" in name or value}
    fields = {name: value for name, value in fields.items() if name != "config_file"}
    with pytest.raises(ConfigError) as refused:
        options.merge(fields, text)
    assert SECRET not in str(refused.value)


def test_passwords_of_proxies_are_hidden_with_and_without_a_scheme() -> None:
    assert without_password("http://me:a/b@c@proxy:3128") == "http://xxxxx:xxxxx@proxy:3128"
    assert without_password(f"me:{SECRET}@proxy:3128") == "xxxxx:xxxxx@proxy:3128"
    assert without_password("http://proxy:3128") == "http://proxy:3128"
