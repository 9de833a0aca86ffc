"""Turns a request and the current projections into the commands of one transaction. Pure: no HTTP, no driver."""
