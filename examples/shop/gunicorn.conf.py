"""Gunicorn reads this file from its working directory."""

wsgi_app = "shop.wsgi"
workers = 2
threads = 4  # each has a connection to the database
graceful_timeout = 20
control_socket_disable = True  # a container's files are read-only
