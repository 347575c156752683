from datetime import timedelta
from typing import NamedTuple

from couchbase.auth import PasswordAuthenticator


class ClusterOptions(NamedTuple):
    authenticator: PasswordAuthenticator
    bootstrap_timeout: timedelta
