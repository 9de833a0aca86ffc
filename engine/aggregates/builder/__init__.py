"""The aggregates of the builder: a build, and the build cache."""
