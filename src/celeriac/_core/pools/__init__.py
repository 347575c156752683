"""Worker pools: the hosts that run jobs in child processes, and the node's side of them. Pools never use a broker."""
