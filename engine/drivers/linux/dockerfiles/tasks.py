"""Worker tasks that evaluate a Dockerfile, or the instructions of `docker commit --change`."""

import json
from collections.abc import Mapping
from functools import partial
from typing import IO, Any

import msgspec

from engine.drivers.linux.dockerfiles.messages import Answer, Changes, EncodedRequest, Message, to_report
from engine.drivers.linux.sandbox.protocol import TaskError, report
from engine.formats.dockerfile import changes, frontend
from engine.formats.dockerfile.interface import Question, ReadFiles, ResolvedImage, ResolveImages, Unresolved, drive
from engine.lib.errors import Rejected

_ANSWER_TYPES: Mapping[type, Any] = {ReadFiles: dict[str, bytes], ResolveImages: list[ResolvedImage | Unresolved]}
_TOO_DEEP = "the Dockerfile is nested too deeply"


def convert_dockerfile(fields: dict[str, Any]) -> None:
    """Run the frontend for an `EncodedRequest`. Its last report is the result or the error."""
    with open(0, "rb") as answers:
        try:
            _send(drive(frontend.build(msgspec.convert(fields, EncodedRequest).decode()), partial(_ask, answers)))
        except Rejected as error:
            _send(error)
        except RecursionError:
            raise TaskError("invalid", _TOO_DEEP) from None


def apply_changes(fields: dict[str, Any]) -> object:
    """Return the `ContainerConfig` that results from a `Changes`."""
    request = msgspec.convert(fields, Changes)
    try:
        config = changes.apply_changes(request.config, request.instructions)
    except Rejected as error:
        raise TaskError("invalid", error.message) from error
    except RecursionError:
        raise TaskError("invalid", _TOO_DEEP) from None
    return msgspec.to_builtins(config)


def _ask(answers: IO[bytes], question: Question) -> object:
    _send(question)
    answer = msgspec.convert(json.loads(answers.readline()), Answer)
    if answer.failure is not None:
        raise answer.failure.decode()
    return msgspec.convert(answer.value, _ANSWER_TYPES.get(type(question), int | None))


def _send(message: Message) -> None:
    try:
        encoded = to_report(message)
    except ValueError as error:
        raise TaskError("invalid", "string field contains invalid UTF-8") from error
    report(message=msgspec.to_builtins(encoded))
