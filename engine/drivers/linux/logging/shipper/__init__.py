"""The shipper: a process that sends the output of containers to services over HTTP.

See docs/internals/design/logging.md.
"""
