"""The engine as a running daemon: composition, start, reload and stop."""
