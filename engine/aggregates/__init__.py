"""The pure core of the engine: the rules of each aggregate.

An aggregate's module or package has, in this order: commands, events, state, lifecycle table, `decide`.
"""
