"""Parser for signals: `TERM`, `SIGTERM`, `15`, `RTMIN+3`."""

from engine.lib.errors import Reason, Rejected
from engine.lib.gocompat import regexp

_NAMES = (
    "HUP INT QUIT ILL TRAP ABRT BUS FPE KILL USR1 SEGV USR2 PIPE ALRM TERM STKFLT CHLD CONT STOP TSTP TTIN TTOU URG "
    "XCPU XFSZ VTALRM PROF WINCH IO PWR SYS"
).split()
NUMBERS: dict[str, int] = {name: number for number, name in enumerate(_NAMES, start=1)}
NUMBERS |= {"CLD": 17, "IOT": 6, "POLL": 29, "UNUSED": 31, "RTMIN": 34, "RTMAX": 64}
_REALTIME = regexp.compile(r"RTM(IN\+|AX-)(\d{1,2})")
SIGNAL_MAX = 64
SIGKILL, SIGTERM = 9, 15


def parse_signal(text: str) -> int:
    """Convert a signal such as `TERM`, `SIGTERM`, `15` or `RTMIN+3` to its number, from 1 to 64.

    Raises Rejected(INVALID) with the message `invalid signal: x` for an unknown signal.
    """
    if text.isdecimal():
        number = int(text) if len(text) < 10 else 0
        if 1 <= number <= SIGNAL_MAX:
            return number
        raise _invalid(text)
    name = text.upper().removeprefix("SIG")
    if name in NUMBERS:
        return NUMBERS[name]
    match = _REALTIME.fullmatch(name)
    if match is not None:
        offset = int(match[2])
        number = 34 + offset if match[1] == "IN+" else SIGNAL_MAX - offset
        if 34 <= number <= SIGNAL_MAX:
            return number
    raise _invalid(text)


def _invalid(text: str) -> Rejected:
    return Rejected(Reason.INVALID, f"invalid signal: {text}")
