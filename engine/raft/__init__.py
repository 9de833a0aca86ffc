"""Raft for a swarm's managers: the pure algorithm in `core`, and the node that stores and applies its entries.

The design follows etcd's Raft library (https://github.com/etcd-io/raft); see NOTICE.
"""
