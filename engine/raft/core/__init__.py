"""The consensus algorithm, without I/O: messages and ticks in, `Ready` out. Modelled on etcd's Raft library."""
