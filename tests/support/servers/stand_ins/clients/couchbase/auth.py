from typing import NamedTuple


class PasswordAuthenticator(NamedTuple):
    username: str
    password: str
