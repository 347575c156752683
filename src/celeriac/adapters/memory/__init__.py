"""``memory://``: the SQLite store on a database in this process's memory. It uses no file."""
