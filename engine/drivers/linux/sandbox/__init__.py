"""The sandbox for processes that handle foreign input. See docs/internals/design/sandbox.md.

`launcher`, `policy` and `trees` run in the engine. The other modules run in the fork server and in its children, and
import only the standard library. A task may add libraries.
"""
