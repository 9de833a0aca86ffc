"""How `user[:group]` and additional groups become ids, with honest and with hostile files."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from engine.drivers.linux.sandbox.protocol import TaskError
from engine.drivers.linux.storage.tasks.users import ID_MAX, ReadFile, resolve_user
from engine.lib.errors import ErrorKind
from tests.support.containers import GROUP, PASSWD

OUT_OF_RANGE = "uids and gids must be in range 0-2147483647"


def files(passwd: str, group: str) -> ReadFile:
    return lambda path: {"/etc/passwd": passwd, "/etc/group": group}[path].encode()


read = files(PASSWD, GROUP)


@pytest.mark.parametrize(
    ("user", "groups", "expected"),
    [
        ("", (), (0, 0, (0,), "/root")),
        ("sailor", (), (1000, 1000, (1000, 2000), "/home/sailor")),
        ("1000", (), (1000, 1000, (1000, 2000), "/home/sailor")),
        ("sailor:root", (), (1000, 0, (0,), "/home/sailor")),
        (":crew", (), (0, 2000, (2000,), "/root")),
        ("sailor:", (), (1000, 1000, (1000, 2000), "/home/sailor")),
        ("sailor:crew:ignored", (), (1000, 2000, (2000,), "/home/sailor")),
        ("+01000", (), (1000, 1000, (1000, 2000), "/home/sailor")),
        ("77", (), (77, 0, (0,), "/")),
        ("2147483647:2147483647", (), (ID_MAX, ID_MAX, (ID_MAX,), "/")),
        ("0", ("crew", "2000", "crew"), (0, 0, (0, 2000), "/root")),
        ("77:88", (), (77, 88, (88,), "/")),
        ("0", ("crew", "99"), (0, 0, (0, 2000, 99), "/root")),
    ],
)
def test_users_are_found_as_docker_finds_them(user: str, groups: tuple[str, ...], expected: tuple[object, ...]) -> None:
    identity = resolve_user(user, groups, read)
    assert (identity.uid, identity.gid, identity.additional_gids, identity.home) == expected


@pytest.mark.parametrize(
    ("user", "message"),
    [
        ("ahab", "unable to find user ahab: no matching entries in passwd file"),
        ("0:ahabs", "unable to find group ahabs: no matching entries in group file"),
        ("\N{ARABIC-INDIC DIGIT ONE}", "unable to find user"),
        ("1_000", "unable to find user 1_000"),
        ("4294967295", OUT_OF_RANGE),
        pytest.param("x" * 9999, "unable to find user x{256}: no", id="long user"),
        pytest.param("0:" + "x" * 9999, "unable to find group x{256}: no", id="long group"),
    ],
)
def test_unknown_users_are_refused_with_dockers_message(user: str, message: str) -> None:
    with pytest.raises(TaskError, match=message) as caught:
        resolve_user(user, (), read)
    assert ErrorKind(caught.value.kind) is ErrorKind.INVALID


@given(number=st.integers(1, ID_MAX), sign=st.sampled_from(["", "+"]), zeros=st.integers(0, 30))
def test_a_numeric_user_is_never_looked_up_as_a_name(number: int, sign: str, zeros: int) -> None:
    text = f"{sign}{'0' * zeros}{number}"
    hostile = files(f"{text}:x:0:0::/root:/bin/sh\n", f"{text}:x:0:{text}\n")
    assert resolve_user(f"{text}:{text}", [text], hostile) == (number, number, (number,), "/")


@pytest.mark.parametrize("number", ["-1", "2147483648", "4294967296", "9" * 19, "1" + "0" * 5000], ids=len)
def test_a_number_out_of_range_is_refused(number: str) -> None:
    hostile = files(f"{number}:x:0:0::/:/bin/sh\n", f"{number}:x:0:\n")
    for user, groups in ((number, ()), (f"1:{number}", ()), ("1:1", (number,))):
        with pytest.raises(TaskError, match=OUT_OF_RANGE):
            resolve_user(user, groups, hostile)


@pytest.mark.parametrize(
    ("passwd", "group"),
    [
        ("app:x:4294967296:5::/:", ""),
        ("app:x:-1:5::/:", ""),
        ("app:x:5:4294967296::/:", ""),
        ("app:x:5:5::/:", "wide:x:4294967296:app"),
    ],
)
def test_ids_in_the_files_do_not_wrap_around_to_root(passwd: str, group: str) -> None:
    with pytest.raises(TaskError, match=OUT_OF_RANGE):
        resolve_user("app", (), files(passwd, group))


def test_comments_spaces_and_broken_lines_hide_no_user() -> None:
    passwd = "# app:x:0:0\n\nthis is just some garbage data\napp:x:bad:bad\n  app:x:5:6::/home:/bin/sh  \napp:x:0:0\n"
    group = f"garbage\nlarge:x:7:{','.join(f'user{n}' for n in range(10_000))},app\nother:x:8:apple\n"
    assert resolve_user("app", (), files(passwd, group)) == (5, 6, (6, 7), "/home")
