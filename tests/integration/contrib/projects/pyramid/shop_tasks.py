from pyramid.threadlocal import get_current_request

from celeriac._features.durable.open_transactions import TransactionCheck
from celeriac.contrib.pyramid import celery_app

events = []


@celery_app.task
def describe():
    request = get_current_request()
    request.notes.append("seen")
    conf = celery_app.conf
    return {
        "notes": conf["PYRAMID_REQUEST"].notes,
        "url": request.route_url("order", name="x"),
        "currency": conf["PYRAMID_REGISTRY"].settings["currency"],
        "root": conf["PYRAMID_ROOT"]["in"],
        "acks_late": conf.task_acks_late,
    }


@celery_app.task(bind=True)
def write(self, ending):
    request = get_current_request()
    events.clear()
    request.tm.get().addAfterCommitHook(lambda is_committed: events.append("committed"))
    request.add_finished_callback(lambda request: events.append("finished"))
    describe.apply_async_on_commit(task_id=f"after-{ending}")
    if ending == "raise":
        raise ValueError(ending)
    if ending == "doom":
        request.tm.doom()
    if ending == "replace":
        return self.replace(describe.s())
    return None


@celery_app.task
def check_transactions():
    manager = get_current_request().tm
    check = TransactionCheck(celery_app._celeriac.integration)
    in_earlier = check.opened_since()
    manager.commit()
    manager.begin()
    return [in_earlier, check.opened_since()]


@celery_app.task
def report():
    return events
