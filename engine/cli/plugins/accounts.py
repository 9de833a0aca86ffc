"""Runs programs as another user of the host, with nothing of this process's environment."""

from __future__ import annotations

import os
import pwd
import subprocess
from typing import Any, NamedTuple

from engine.cli.plugins.client import CommandError

_PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
_ENGINE_VARIABLES = ("DOCKER_HOST",)


class Account(NamedTuple):
    """A user of this host, and the folder in which its programs run."""

    user: pwd.struct_passwd
    folder: str

    def process_options(self) -> dict[str, Any]:
        """Return the keyword arguments with which `subprocess` starts a program as this user."""
        user = self.user
        environment = {"PATH": _PATH, "HOME": user.pw_dir, "USER": user.pw_name, "PWD": self.folder, "LANG": "C.UTF-8"}
        is_self = user.pw_uid == os.geteuid()
        # The CLI's folder has logins and plugins, so only its owner gets it.
        for name in (*_ENGINE_VARIABLES, "DOCKER_CONFIG") if is_self else _ENGINE_VARIABLES:
            if name in os.environ:
                environment[name] = os.environ[name]
        options: dict[str, Any] = {"env": environment, "cwd": self.folder}
        if not is_self:
            groups = os.getgrouplist(user.pw_name, user.pw_gid)
            options |= {"user": user.pw_uid, "group": user.pw_gid, "extra_groups": groups}
        return options

    def become(self) -> None:
        """Give this process the user's ids, folder and environment, for good. Raises OSError."""
        options = self.process_options()
        if "user" in options:
            os.setgroups(options["extra_groups"])
            os.setgid(options["group"])
            os.setuid(options["user"])
        os.chdir(self.folder)
        os.environ.clear()
        os.environ.update(options["env"])

    def can_read(self, path: str) -> bool:
        return not subprocess.run(["test", "-r", path], check=False, **self.process_options()).returncode


def account_of(uid: int, folder: str) -> Account:
    """Return the account with a user id. Raises CommandError if there is none, rather than using root's."""
    try:
        return Account(pwd.getpwuid(uid), folder)
    except KeyError as error:
        raise CommandError(f"This host has no user with the id {uid}.") from error
