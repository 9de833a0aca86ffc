"""Builds the Debian package and the wheel, and installs the engine without a package."""
