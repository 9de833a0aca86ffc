"""Lists the failures in a log, for `replay why` without an object and for the report."""
