"""The pure part of services: rules of specs, the leader's planners, assignments. See docs/design/services.md."""
