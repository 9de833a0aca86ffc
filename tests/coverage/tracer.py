"""Records jumps between lines in a file that all measured processes have mapped into memory.

coverage.py's own tracer saves its data when a process exits. The engine's processes are killed, call `os._exit`, close
their descriptors, or have lost their file system by then. A shared mapping survives all of that.

This file is executed, not imported, and uses only modules that are cheap for the supervisor.
"""

import marshal
import mmap
import sys


def start(folder, threads):
    """Trace this thread, including its running functions.

    Args:
        folder: Has the files `layout` and `jumps` (jumps.py).
        threads: Whether to trace later threads too.
    """
    with open(f"{folder}/layout", "rb") as file:
        tables, return_opcodes = marshal.loads(file.read())
    with open(f"{folder}/jumps", "r+b") as file:
        jumps = mmap.mmap(file.fileno(), 0)

    def follow(frame, previous):
        offset, size = tables[frame.f_code.co_filename]

        def on_event(frame, event, _):
            nonlocal previous
            if event == "line":
                line = frame.f_lineno
                jumps[offset + 2 * size * previous + line] = 1
                previous = line
            elif event == "return" and frame.f_code.co_code[frame.f_lasti] in return_opcodes:  # no yield, no exception
                jumps[offset + 2 * size * previous + size + frame.f_code.co_firstlineno] = 1

        return on_event

    def on_call(frame, event, _):
        if frame.f_code.co_filename in tables:
            return frame.f_trace or follow(frame, 0)  # A generator that is resumed has its function already.
        return None

    frame = sys._getframe()
    while frame := frame.f_back:
        if frame.f_code.co_filename in tables:
            frame.f_trace = follow(frame, frame.f_lineno)
    if threads:
        import threading

        threading.settrace(on_call)
    sys.settrace(on_call)
