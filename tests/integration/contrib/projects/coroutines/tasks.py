from pydantic import BaseModel

from celeriac import Celeriac

app = Celeriac("shop")
offline = Celeriac("offline", broker="redis://127.0.0.1:1/0", task_publish_retry=False, set_as_current=False)


class Order(BaseModel):
    item: str
    count: int


@app.task
def total(order: Order) -> int:
    return len(order.item) * order.count
