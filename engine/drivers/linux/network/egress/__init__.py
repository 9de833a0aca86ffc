"""Allow-lists for outgoing traffic. docs/internals/design/egress.md explains how the parts work together."""
