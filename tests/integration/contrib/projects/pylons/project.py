"""An app that is configured as in Pylons. Bottle, which needs no integration, serves the requests."""

import bottle

from celeriac import Celeriac
from celeriac.contrib.pylons import init_app

app = Celeriac("mail")
init_app(app)
web = bottle.Bottle()


@web.post("/greet/<name>")
def greet(name):
    return {"id": app.send_task("mail_tasks.greet", [name]).id}
