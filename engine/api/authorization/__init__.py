"""Decides who may do what: built-in rules, then plugins. Imported only by an engine that has either."""
