"""Real servers for tests, on free ports and in separate folders. Tests can stop, kill, freeze and restart them."""
