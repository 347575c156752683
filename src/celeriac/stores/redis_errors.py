"""What a Redis server's error replies mean to us: who must act, and what to do."""

from __future__ import annotations

from celeriac.stores.faults import StoreMisconfigured, StoreRejected, StoreUnavailable


class ServerError(Exception):
    """An error reply, as a value: `code` is its first word, `text` all of it."""

    def __init__(self, text: str) -> None:
        # A server that does not know a command repeats its arguments, and those of HELLO include the password.
        text = text.partition(", with args beginning with")[0]
        super().__init__(text)
        self.text = text
        self.code = text.partition(" ")[0]


# Code -> what it means, as the end of a sentence.
_UNAVAILABLE = {
    "READONLY": "it is a replica now, or was made read-only; the next try looks for the master",
    "LOADING": "it is loading its data after a start; try again",
    "MASTERDOWN": "it is a replica that has lost its master; try again",
    "CLUSTERDOWN": "the cluster is not complete; try again when its nodes are back",
    "TRYAGAIN": "the keys are being moved to another node of the cluster; try again",
    "MOVED": "the keys belong to another node of the cluster now; the next try goes there",
    "ASK": "the keys are being moved to another node of the cluster; try again",
    "BUSY": "a script keeps it busy; try again, or end that script with SCRIPT KILL",
    "MISCONF": "it cannot save its data and so refuses writes; look at its log and its disk",
    "NOREPLICAS": "too few replicas are connected to it (min-replicas-to-write); try again when they are back",
    "OOM": "it is at maxmemory and keeps what it has; give it more memory, or drain the queues",
    "NOSCRIPT": "it has forgotten a script of ours; the next try loads it",
    "UNBLOCKED": "a blocking read was ended, since it became a replica or its key was moved",
    "EXECABORT": "it gave up a transaction of which it had refused a command",
    "NOMASTERLINK": "it is a replica that has lost its master; try again",
    "IOERR": "it could not reach another node; try again",
}
_MISCONFIGURED = {
    "NOAUTH": "it asks for a password; write redis://:password@host or redis://user:password@host",
    "WRONGPASS": "it refuses this user or password; correct the address",
    "NOPERM": "this user may not do that; let its ACL rules allow the commands, the keys and the channels it needs",
    "DENIED": "it is in protected mode and takes connections from its own machine only; give it a password",
    "CROSSSLOT": (
        "keys of one step lie on several nodes of the cluster; let global_keyprefix hold one hash tag, as {celeriac}: does"
    ),
    "NOPROTO": "it speaks another protocol than RESP 2; celeriac needs Redis 6.2 or newer",
}
_REJECTED = {
    "WRONGTYPE": "a key of that name holds something else; another program uses it, or global_keyprefix must differ",
    "TOOBIG": "the value is too large for it",
}
# Texts of errors whose code says nothing (ERR).
_BY_TEXT: tuple[tuple[str, type[Exception], str], ...] = (
    ("max number of clients", StoreUnavailable, "it has as many clients as it takes (maxclients)"),
    ("non local key", StoreUnavailable, "the keys are being moved to another node of the cluster; try again"),
    ("db index is out of range", StoreMisconfigured, "it has no database of that number; see its setting databases"),
    ("invalid db index", StoreMisconfigured, "the number of the database is none"),
    ("select is not allowed in cluster", StoreMisconfigured, "a cluster has database 0 only; correct the address"),
    ("unknown command", StoreMisconfigured, "it lacks a command that celeriac needs: Redis 6.2 or newer, or Valkey"),
    ("unknown subcommand", StoreMisconfigured, "it lacks a command that celeriac needs: Redis 6.2 or newer, or Valkey"),
    ("the user executing the script", StoreMisconfigured, _MISCONFIGURED["NOPERM"]),
    ("without any password configured", StoreMisconfigured, "it has no password; leave it out of the address"),
    ("operation not permitted", StoreMisconfigured, "it asks for a password; correct the address"),
    ("string exceeds maximum", StoreRejected, "the value is too large for it (proto-max-bulk-len)"),
    ("invalid bulk length", StoreRejected, "the value is too large for it (proto-max-bulk-len)"),
    ("invalid multibulk length", StoreRejected, "the command is too large for it"),
)


def fault(error: ServerError, where: str = "the Redis server") -> StoreUnavailable | StoreRejected | StoreMisconfigured:
    """What an error reply is to our callers; a reply nobody knows will come again, so it is rejected."""
    if error.code in _UNAVAILABLE:
        return StoreUnavailable(_sentence(where, _UNAVAILABLE[error.code], error))
    if error.code in _MISCONFIGURED:
        return StoreMisconfigured(_sentence(where, _MISCONFIGURED[error.code], error))
    if error.code in _REJECTED:
        return StoreRejected(_sentence(where, _REJECTED[error.code], error))
    text = error.text.lower()
    # A script passes on what its commands were told, with words of its own around it.
    for code in (*_UNAVAILABLE, *_MISCONFIGURED, *_REJECTED):
        if f"-{code} ".lower() in text or f": {code} ".lower() in text:
            return fault(ServerError(f"{code} {error.text}"), where)
    for sign, kind, meaning in _BY_TEXT:
        if sign in text:
            made = kind(_sentence(where, meaning, error))
            assert isinstance(made, (StoreUnavailable, StoreRejected, StoreMisconfigured))
            return made
    return StoreRejected(f"{where} refuses this: {error.text}")


def _sentence(where: str, meaning: str, error: ServerError) -> str:
    return f"{where} cannot do this: {meaning} (it says: {error.text})"


def lost(text: str, *, maybe_done: bool) -> StoreUnavailable:
    """The connection failed; `maybe_done` if the server may have carried out what it was asked."""
    made = StoreUnavailable(text)
    made.maybe_done = maybe_done
    return made
