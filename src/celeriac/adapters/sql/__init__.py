"""The broker and the result store in SQL databases such as PostgreSQL and MySQL, built on SQLAlchemy Core.

An application that already has a database needs no further server for its tasks, and can send them in its own
transactions. Each message is one row, which a worker claims with a lease instead of a lock (docs/design/sql.md).

Read `schema.py` first, which has the tables, and then `messages.py`, which publishes, claims and settles. `dialects.py`
has what differs between the databases, and `django.py` uses one of Django's databases for ``django://``. Leases,
wakeups, deadlines and failover are described in `adapters/__init__.py`. `stalls.py` keeps the calls that time out from
using up the server's connections, and `poolers.py` from using up a pooler's.

Terms
-----

- The adapter passes its work to `Database` as a *transaction body*, or just a body where no task is meant: a function
  that takes a connection and runs statements on it, usually inside a transaction.
- A *database call*, or just a call where no task is meant, is one piece of work on a connection, such as a transaction.
  The *watchdog* is the thread that ends such a call when the server has been silent for too long (`deadlines.py`).
- `m` has the columns of ``celeriac_message``, and a variable `key` is the id of one of its rows. A row's *precedence*
  is its priority, with the smallest number first.
- A *closed lane* is one that an operator has paused or that this consumer skips. An ordered lane is *held up* while an
  earlier message of it is claimed, parked or delayed.
- A consumer *promotes* a delayed message that is due: it makes the message ready, and announces it as a new one.
- On PostgreSQL, a consumer *answers* the notification of a new message by making a claim. Idle consumers form a
  *consumer rotation*, in which they take turns to answer (`rotation.py`).
- A consumer that can rely on notifications does not poll. Instead it runs one statement every few seconds, the *idle
  probe*, which asks whether anything needs attention. A *quiet consumer* is one whose last probe has found nothing to
  sweep (`wakeups.py`).

PostgreSQL
----------

A transaction consists of several short statements, and each would wait for a round trip to the server. On PostgreSQL
they share one (`statements.py`, `pipeline.py`). An event loop can make the round trip of a send without blocking
(`pending_publish.py`), on a connection that the pool keeps ready for sends (`pool.py`).

MySQL
-----

A sender's open transaction holds locks on the rows of its messages. MySQL waits for every locked row that a locking
statement reads, even if that row does not match. Rows are therefore locked and deleted through `by_key.py`, so that
nothing waits for such a transaction.

PyMySQL would load certificates for each attempt to connect, which makes an outage costly (`pymysql_connection.py`).
"""
