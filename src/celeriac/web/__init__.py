"""Access over HTTP: the gateway, status views, webhook tasks, and the checks that they share with the console."""
