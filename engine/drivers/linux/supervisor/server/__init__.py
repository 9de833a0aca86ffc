"""The supervisor's own process: it starts containers, reaps them, and journals their exits."""
