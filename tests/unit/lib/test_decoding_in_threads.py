"""Threads decode with msgspec all over the engine, so its first use of a type must be safe in several at once."""

import subprocess
import sys

PROGRAM = """
import threading, msgspec

def second_thread_decodes():
    if threading.current_thread() is threading.main_thread():
        thread = threading.Thread(target=decode)
        thread.start()
        thread.join()
    return int

class Inner(msgspec.Struct):
    number: second_thread_decodes()

class Outer(msgspec.Struct):
    inner: Inner

def decode():
    print(msgspec.convert({"inner": {"number": 1}}, Outer).inner.number)

decode()
"""


def test_a_thread_can_decode_a_type_that_another_thread_is_still_analysing() -> None:
    """Before version 0.23, this was a segmentation fault."""
    done = subprocess.run([sys.executable, "-c", PROGRAM], capture_output=True, text=True, check=False, timeout=60)
    assert (done.returncode, done.stdout) == (0, "1\n1\n")
