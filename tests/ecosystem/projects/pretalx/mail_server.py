"""An SMTP server on the given port. It is busy once for busy@, refuses nobody@, and lists other mail in `delivered`."""

import json
import sys
import threading
from email import message_from_bytes, policy
from pathlib import Path

from aiosmtpd.controller import Controller

delivered = Path("delivered").open("w", buffering=1)  # noqa: SIM115 - open until the server is killed


class Handler:
    was_busy = False

    async def handle_DATA(self, server, session, envelope):  # noqa: N802 - aiosmtpd's name
        [recipient] = envelope.rcpt_tos
        if recipient.startswith("nobody@"):
            return "554 Refused"
        if recipient.startswith("busy@") and not self.was_busy:
            self.was_busy = True
            return "452 Try again"
        mail = message_from_bytes(envelope.content, policy=policy.default)
        print(json.dumps([recipient, mail["Subject"], mail.get_body(["plain"]).get_content()]), file=delivered)
        return "250 OK"


Controller(Handler(), hostname="127.0.0.1", port=int(sys.argv[1]), ready_timeout=100).start()
threading.Event().wait()
