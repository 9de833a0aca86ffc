"""The tasks of worker processes, one module per subject. workers.py lists them, and fields.py has their types."""
