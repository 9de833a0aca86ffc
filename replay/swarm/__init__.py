"""Questions about a swarm's log: its objects, their sentences, tables, failures and causes."""
