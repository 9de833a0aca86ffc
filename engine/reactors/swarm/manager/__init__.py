"""What a manager does: the replicated log, certificates, sessions, assignments and the leader's loops."""
