from pathlib import Path
from unittest import mock

import jobs

while not jobs.app.control.ping(timeout=0.5):  # the worker purges its queue when it starts
    pass

tenant = {"tenant": "acme"}
print(jobs.copies.apply_async([5], task_id="one", headers=tenant).get(40))
print((jobs.shown.s(5).set(headers=tenant) | jobs.echo.s()).delay().get(40))
print(jobs.retried.delay().get(40))

stopped = (jobs.stops_chain.s() | jobs.echo.s()).delay()
print(stopped.parent.get(40), jobs.echo.delay("later").get(40), stopped.successful())

print(jobs.priority.apply_async(task_id="none").get(40), jobs.priority.apply_async(priority=3).get(40))
print(jobs.priority.apply().get(), Path("none.priority").read_text())
print(Path("options.json").read_text())

# A spy hears the call, which still has its effect.
control = jobs.app.control
waiting = jobs.echo.apply_async(["never"], countdown=3)
with mock.patch.object(control, "broadcast", wraps=control.broadcast) as spy:
    waiting.revoke(wait=True, timeout=2)
    print([*control.inspect(timeout=20, limit=1).ping().values()], [call.args[0] for call in spy.call_args_list])
print(type(waiting.get(40, propagate=False)).__name__)

backend = jobs.app.backend
with mock.patch.object(backend, "get_task_meta", wraps=backend.get_task_meta) as spy:
    print(jobs.app.AsyncResult("one").state, spy.call_args.args, jobs.echo.delay(7).get(40))

backend.result_consumer.stop()
print(jobs.app.AsyncResult("one").state)
