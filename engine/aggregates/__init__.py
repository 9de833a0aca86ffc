"""The business rules of the engine, as functions without I/O.

An aggregate is one kind of object, such as a container or a volume, whose changes are stored as events. The module or
package of an aggregate has its commands, its events, its state and `decide`. Some also have a lifecycle table.
"""
