"""A headless Chromium that tests control over its DevTools protocol, with clicks and keys like a user."""

import base64
import itertools
import json
import shutil
import subprocess
from pathlib import Path
from types import TracebackType
from typing import Any

import websocket

CHROMIUM = shutil.which("chromium")
START_S = 60.0


class Browser:
    """A context manager. Errors of the page's scripts are kept in `errors`."""

    def __init__(self, profile: Path) -> None:
        self._profile = profile
        self._numbers = itertools.count(1)
        self.errors: list[str] = []

    def __enter__(self) -> Browser:
        assert CHROMIUM is not None
        command = [
            CHROMIUM, "--headless", "--no-sandbox", "--disable-gpu", "--remote-debugging-port=0",
            f"--user-data-dir={self._profile}", "--hide-scrollbars", "about:blank",
        ]  # fmt: skip
        self._process = subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True)
        assert self._process.stderr is not None
        address = next(line.split()[-1] for line in self._process.stderr if line.startswith("DevTools listening on"))
        self._socket = websocket.create_connection(address, timeout=START_S, suppress_origin=True)
        self._session = ""
        target = self._ask("Target.createTarget", url="about:blank")["targetId"]
        self._session = self._ask("Target.attachToTarget", targetId=target, flatten=True)["sessionId"]
        for domain in ("Page", "Runtime"):
            self._ask(f"{domain}.enable")
        self._ask("Performance.enable", timeDomain="threadTicks")
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        try:  # If a signal ends Chromium, it leaves a folder in /tmp.
            self._socket.send(json.dumps({"id": next(self._numbers), "method": "Browser.close"}))
            self._process.communicate(timeout=START_S)
        finally:
            self._socket.close()
            self._process.kill()

    def _ask(self, method: str, **parameters: Any) -> Any:
        number = next(self._numbers)
        message = {"id": number, "method": method, "params": parameters}
        self._socket.send(json.dumps({**message, "sessionId": self._session} if self._session else message))
        while True:
            answer = json.loads(self._socket.recv())
            if answer.get("method") == "Runtime.exceptionThrown":
                self.errors.append(json.dumps(answer["params"]["exceptionDetails"])[:2000])
            if answer.get("id") == number:
                assert "error" not in answer, answer
                return answer["result"]

    def open(self, address: str, *, width: int = 1400, height: int = 900, dark: bool = False, scale: int = 1) -> None:
        """Load a page at a size, and wait until its script has run and the page is drawn."""
        self._ask(
            "Emulation.setDeviceMetricsOverride",
            width=width,
            height=height,
            deviceScaleFactor=scale,
            mobile=width < 600,
        )
        scheme = {"name": "prefers-color-scheme", "value": "dark" if dark else "light"}
        self._ask("Emulation.setEmulatedMedia", features=[scheme])
        self._ask("Page.navigate", url="about:blank")
        self._ask("Page.navigate", url=address)
        self.settle()

    def set_time_zone(self, name: str) -> None:
        """Move the browser to a zone such as `Asia/Tokyo`; "" is that of this machine."""
        self._ask("Emulation.setTimezoneOverride", timezoneId=name)

    def cpu_seconds(self) -> float:
        """Return the CPU time that the page has used for scripts and layout."""
        metrics = self._ask("Performance.getMetrics")["metrics"]
        return float(next(metric["value"] for metric in metrics if metric["name"] == "TaskDuration"))

    def settle(self) -> None:
        """Wait until the document is loaded and drawn."""
        self.run(
            "new Promise((done) => { const drawn = () => requestAnimationFrame(() => requestAnimationFrame(done));"
            "document.readyState === 'complete' ? drawn() : addEventListener('load', drawn); })"
        )

    def run(self, script: str) -> Any:
        """Evaluate an expression and return its value; promises are awaited."""
        answer = self._ask("Runtime.evaluate", expression=script, awaitPromise=True, returnByValue=True)
        assert "exceptionDetails" not in answer, answer
        return answer["result"].get("value")

    def text(self, selector: str) -> str:
        """The visible text of an element."""
        return " ".join(str(self.run(f"document.querySelector({json.dumps(selector)}).innerText")).split())

    def click(self, selector: str, count: int = 1) -> None:
        """Scroll to an element and click its centre. With `count` 2, this is the second half of a double click."""
        place = self.run(
            f"(() => {{ const one = document.querySelector({json.dumps(selector)});"
            "one.scrollIntoView({block: 'center'}); const box = one.getBoundingClientRect();"
            "return [box.x + box.width / 2, box.y + box.height / 2]; })()"
        )
        for kind in ("mousePressed", "mouseReleased"):
            self._ask("Input.dispatchMouseEvent", type=kind, x=place[0], y=place[1], button="left", clickCount=count)
        self.settle()

    def type(self, text: str) -> None:
        """Type into the focused element."""
        for character in text:
            self._ask("Input.insertText", text=character)
        self.settle()

    def press(self, key: str, times: int = 1) -> None:
        """Press a key by its name: `ArrowLeft`, `Tab`, `Enter`, `Backspace`."""
        codes = {
            "Backspace": 8,
            "Tab": 9,
            "Enter": 13,
            "Escape": 27,
            "End": 35,
            "Home": 36,
            "ArrowLeft": 37,
            "ArrowRight": 39,
        }
        more = {"text": "\r"} if key == "Enter" else {}
        for _ in range(times):
            code = {"key": key, "code": key, "windowsVirtualKeyCode": codes[key]}
            self._ask("Input.dispatchKeyEvent", type="keyDown", **code, **more)
            self._ask("Input.dispatchKeyEvent", type="keyUp", **code)
        self.settle()

    def picture(self, path: Path) -> None:
        """Save a PNG of the visible part of the page."""
        path.write_bytes(base64.b64decode(self._ask("Page.captureScreenshot")["data"]))
