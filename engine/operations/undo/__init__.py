"""`docker undo`, which restores removed objects such as containers and volumes.

This package handles its requests, completes restores in the background, and limits how much is kept for it.
"""
