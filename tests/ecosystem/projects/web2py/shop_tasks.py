from gluon import current

from celeriac import Celeriac
from celeriac.contrib.web2py import init_app

app = Celeriac("shop")
init_app(app, "shop")


@app.task
def count(name):
    db = current.globalenv["db"]
    return db(db.purchase.name == name).count()


@app.task(bind=True)
def write(self, name):
    db = current.globalenv["db"]
    db.purchase.insert(name=name)
    count.apply_async_on_commit([name], task_id=f"after-{name}")
    if name == "raise":
        raise ValueError(name)
    if name == "replace":
        return self.replace(count.s(name))
    if name == "commit-fails":
        db.executesql("INSERT INTO line VALUES (-1)")
    return None
