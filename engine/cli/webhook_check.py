"""`ishmaeld test-webhook`: sends a test message with the settings in daemon.json, and prints the answer."""

import socket
from urllib.parse import parse_qsl, urlsplit

import httpx
import trio

from engine.config.daemon import ConfigError, DaemonConfig, Webhook
from engine.daemon.monitoring.posting import Answer
from engine.daemon.monitoring.webhooks.formats import Text
from engine.daemon.monitoring.webhooks.receiver import Receiver
from engine.lib.errors import DriverError
from engine.lib.printable import printable
from engine.lib.sockets.http_transport import HttpTransport

_SECRET_LENGTH_MIN = 4


def run(name: str, config: DaemonConfig) -> None:
    """Send the message. No engine needs to run. Raises ConfigError unless it is accepted."""
    hook = next((hook for hook in config.webhooks if hook.name == name), None)
    if hook is None:
        names = ", ".join(hook.name for hook in config.webhooks) or "none"
        raise ConfigError(f"There is no webhook named {name}. The configuration has: {names}.")
    try:
        answer = trio.run(_ask, hook)
    except DriverError as error:
        raise ConfigError(f"The message was not sent: {error.message}.") from error
    body = _without_tokens(answer.body.decode(errors="replace").strip(), hook)
    sentence = f"The receiver answered {answer.status}" + (f": {body}" if body else ".")
    if not httpx.codes.is_success(answer.status):
        raise ConfigError(sentence)
    print(printable(sentence))


async def _ask(hook: Webhook) -> Answer:
    text = Text((f"[{socket.gethostname()}] This is a test of the webhook {hook.name}. Nothing is to be done.",))
    async with httpx.AsyncClient(transport=HttpTransport()) as client:
        return await Receiver(hook).ask(client, text if hook.format else [{"Type": "daemon", "Action": "test"}])


def _without_tokens(text: str, hook: Webhook) -> str:
    """Hide each part of the URL and of the headers, because an answer may repeat them. An ntfy topic is a token."""
    url = urlsplit(hook.url)
    parts = [*url.path.split("/"), *(value for _, value in parse_qsl(url.query)), url.password or ""]
    parts += (word for value in hook.headers.values() for word in value.split())
    for part in sorted((part for part in parts if len(part) >= _SECRET_LENGTH_MIN), key=len, reverse=True):
        text = text.replace(part, "xxxxx")
    return text
