"""Worker and task events: sending, receiving, and the cluster state that is derived from them."""
