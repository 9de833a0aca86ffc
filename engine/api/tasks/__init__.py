"""`docker exec` in a task on any node: a manager forwards the requests, and the node of the task serves them."""
