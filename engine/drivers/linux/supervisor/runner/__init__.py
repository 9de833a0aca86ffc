"""The fast path: a start as a list of system calls, which a small C program (runner.c) executes."""
