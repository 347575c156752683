import time

from plant import app, report

print(report.delay().get())
app.conf.control_exchange = "nobody"
for ping in lambda: app.control.ping(timeout=0.3), app.control.inspect(timeout=0.3).ping:
    started_at = time.monotonic()
    print(ping(), time.monotonic() - started_at >= 0.3)
