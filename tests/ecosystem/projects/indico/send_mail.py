"""Send two mails as Indico's pages do. The server refuses the first attempt for one of them."""

from indico.core.notifications import make_email, send_email
from indico.web.flask.app import make_app

with make_app().app_context():
    for address in ("speaker@conf.test", "busy@conf.test"):
        send_email(make_email(address, subject="Grüße", body="Welcome"))
