"""The life cycle of an attachment inside the copier, as a table. copier.py performs the steps.

An attachment ends in one of four states, which are the reasons that the engine gets. The copier then only closes its
descriptor. closing.py describes who ends the connection.
"""

# ---- states

WAITING = "waiting"
"""There is no process yet. Input stays in the socket."""
PARKED = "parked"
"""There is no process yet, and the client has closed its socket, which still has its input."""
ATTACHED = "attached"
FLUSHING = "flushing"
"""The process and its output have ended. The rest of the output is sent, and input is discarded."""
EOF = "eof"
ABORTED = "aborted"
GONE = "gone"
DETACHED = "detached"

# ---- events

START = "start"
START_FAILED = "start failed"
EXIT = "exit"
"""Both the process and its output have ended."""
FLUSHED = "flushed"
HANG_UP = "hang-up"
"""The client can neither send nor receive any more."""
INPUT_END = "input end"
"""The client has half-closed, and the process's stdin stays open for others, or is a terminal."""
DETACH_KEYS = "detach keys"
CANCEL = "cancel"
"""The attachment is given up, with the input that is still in its socket."""

TRANSITIONS = {
    WAITING: {START: ATTACHED, START_FAILED: ABORTED, EXIT: EOF, HANG_UP: PARKED, CANCEL: GONE},
    PARKED: {START: ATTACHED, START_FAILED: ABORTED, CANCEL: GONE},
    ATTACHED: {EXIT: FLUSHING, HANG_UP: GONE, INPUT_END: GONE, DETACH_KEYS: DETACHED, CANCEL: GONE},
    FLUSHING: {FLUSHED: EOF, HANG_UP: GONE, CANCEL: GONE},
    EOF: {},
    ABORTED: {},
    GONE: {},
    DETACHED: {},
}
"""The next state, by state and event. An event that is not listed changes nothing."""
