"""Remote control: the declarations of commands, their message format, and the client side of requests."""
