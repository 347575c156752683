"""Tasks that share a budget. The addresses come from the environment."""

import time

from celeriac import Celeriac, Limit, durable

app = Celeriac("cost_jobs")
BUDGET = Limit("budget", rate="1000/s", cost="spend.tokens", by="spend.account")


def request(spend):
    BUDGET.cooldown(spend.get("hold_s", 0))
    BUDGET.correct(spend["used"])
    return time.time()


spend_plainly = app.task(request, limits=[BUDGET], name="spend_plainly")


@app.batch_task(size=1, wait=0.01, limits=[BUDGET])
def spend_in_batch(spend):
    return [request(*spend)]


@app.task(durable=True)
async def spend_in_step(spend):
    async def arequest(spend):
        await BUDGET.acooldown(spend.get("hold_s", 0))
        await BUDGET.acorrect(spend["used"])
        return time.time()

    return await durable.astep(durable.Step("ask", limits=[BUDGET]), arequest, spend)
