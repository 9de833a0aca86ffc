"""Go's formats."""
