"""Runs code as another user of the host, with nothing of this process's environment."""

import json
import multiprocessing
import os
import pwd
import resource
import signal
from collections.abc import Callable
from contextlib import suppress
from multiprocessing.connection import Connection
from typing import Any, NamedTuple

from engine.cli.plugins.client import CommandError

LIMIT_S = 120
LIMIT_BYTES = 2 << 30
_PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"


class Account(NamedTuple):
    """A user of this host, and the folder in which its programs run."""

    user: pwd.struct_passwd
    folder: str

    def call(self, work: Callable[[], object]) -> Any:
        """Return the JSON value that `work` gives in a child process of this user.

        The child and its programs are killed after LIMIT_S, and each gets LIMIT_BYTES of memory. A file that they read
        may have become a pipe, or a link to `/dev/zero`.

        Raises:
            CommandError: `work` has failed or taken too long, or this process may not become the user.
        """

        def run(sender: Connection) -> None:
            try:
                os.setsid()
                resource.setrlimit(resource.RLIMIT_DATA, (LIMIT_BYTES, LIMIT_BYTES))
                self._become()
                answer = {"Result": work()}
            except (CommandError, OSError, KeyboardInterrupt) as error:
                answer = {"Error": str(error) or "The command was interrupted."}
            sender.send_bytes(json.dumps(answer).encode())  # Not a pickle, which could run code in the parent.

        context = multiprocessing.get_context("fork")
        receiver, sender = context.Pipe(duplex=False)
        child = context.Process(target=run, args=(sender,))
        with receiver:
            with sender:
                child.start()
            try:
                if not receiver.poll(LIMIT_S):
                    raise CommandError(f"There was no result within {LIMIT_S} seconds.")
                answer = json.loads(receiver.recv_bytes())
            except EOFError as error:
                raise CommandError(f"A process of {self.user.pw_name} has ended without a result.") from error
            except KeyboardInterrupt:
                child.terminate()
                raise
            finally:
                if child.pid:
                    with suppress(ProcessLookupError):
                        os.killpg(child.pid, signal.SIGKILL)
                child.join()
        if "Error" in answer:
            raise CommandError(answer["Error"])
        return answer["Result"]

    def _become(self) -> None:
        """Give this process the user's ids, folder and environment, for good. Raises OSError."""
        user = self.user
        inherited = ["DOCKER_HOST"]
        if user.pw_uid == os.geteuid():
            inherited.append("DOCKER_CONFIG")  # The CLI's folder has logins and plugins, so only its owner gets it.
        else:
            os.setgroups(os.getgrouplist(user.pw_name, user.pw_gid))
            os.setgid(user.pw_gid)
            os.setuid(user.pw_uid)
        os.chdir(self.folder)
        environment = {name: os.environ[name] for name in inherited if name in os.environ}
        os.environ.clear()
        os.environ.update(environment, PATH=_PATH, HOME=user.pw_dir, USER=user.pw_name, PWD=self.folder, LANG="C.UTF-8")


def account_of(uid: int, folder: str) -> Account:
    """Return the account with a user id. Raises CommandError if there is none, rather than using root's."""
    try:
        return Account(pwd.getpwuid(uid), folder)
    except KeyError as error:
        raise CommandError(f"This host has no user with the id {uid}.") from error
