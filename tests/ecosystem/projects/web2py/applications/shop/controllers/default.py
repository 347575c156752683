import shop_tasks
from gluon import current


def place():
    name = current.request.args[0]
    current.globalenv["db"].purchase.insert(name=name)
    shop_tasks.count.apply_async_on_commit([name], task_id=name)
    if name == "refused":
        raise ValueError("out of stock")
    return f"{shop_tasks.count(name)} {shop_tasks.count.apply([name]).get()}"  # both see the uncommitted row
