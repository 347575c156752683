import asyncio
import json
from pathlib import Path

from tasks import Order, offline, total
from tornado.httpserver import HTTPServer
from tornado.netutil import bind_sockets
from tornado.web import Application

from celeriac.contrib.tornado import TaskHandler


class Total(TaskHandler):
    async def post(self):
        order = Order(**json.loads(self.request.body))
        result = await total.aapply_async([order], queue=self.get_argument("queue", "celery"))
        print("waiting for", order.item)
        self.write({"total": await self.wait_for(result, float(self.get_argument("timeout", "600")))})

    def on_finish(self):
        print("finished", self.request.uri)


class Offline(TaskHandler):
    async def post(self):
        await offline.asend_task("any")


async def main():

    HTTPServer(Application([("/total", Total), ("/offline", Offline)])).add_sockets(sockets)

    await asyncio.Event().wait()


sockets = bind_sockets(0, "127.0.0.1")
Path("port").write_text(f"{sockets[0].getsockname()[1]}\n")
asyncio.run(main())
