from jobs import TASKS, app, connect, mixed

for form, task in TASKS.items():
    print(form, task(1), task.apply([2]).get(), (task.s(3) | task.s()).delay().get(60))
print(connect.delay().get(60), connect.delay().get(60), mixed.delay().get(60))
app.AsyncResult("unknown").revoke()
