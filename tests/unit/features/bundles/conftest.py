"""The fixture of these tests."""

from support.campaigns import mailer

__all__ = ["mailer"]
