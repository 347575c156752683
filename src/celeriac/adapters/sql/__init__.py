"""The broker and the result store in SQL databases such as PostgreSQL and MySQL, built on SQLAlchemy Core.

An application that already has a database needs no further server for its tasks, and can send them in its own
transactions. Each message is one row, which a worker claims with a lease instead of a lock (ADR 22).

Read `schema.py` first, which has the tables, and then `messages.py`, which publishes, claims and settles. `dialects.py`
has what differs between the databases, and `django.py` uses one of Django's databases for ``django://``. Leases,
wakeups, deadlines and failover are described in `adapters/__init__.py`. `stalls.py` keeps the calls that time out from
using up the server's connections.

PostgreSQL
----------

A transaction consists of several short statements, and each would wait for a round trip to the server. On PostgreSQL
they share one (`statements.py`, `pipeline.py`, ADR 69).

MySQL
-----

A sender's open transaction holds locks on the rows of its messages. MySQL waits for every locked row that a locking
statement reads, even if that row does not match. Rows are therefore locked and deleted through `by_key.py`, so that
nothing waits for such a transaction.

PyMySQL would load certificates for each attempt to connect, which makes an outage costly (`pymysql_connection.py`).
"""
