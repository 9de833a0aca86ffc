"""The ends of streams, and bytes that are not UTF-8, beside dockerd."""
