import datetime as dt

import shop_tasks
from trytond.exceptions import UserError
from trytond.model import ModelSQL, fields
from trytond.rpc import RPC
from trytond.transaction import Transaction


class Order(ModelSQL):
    __name__ = "shop.order"
    name = fields.Char("Name")

    @classmethod
    def __setup__(cls):
        super().__setup__()
        cls.__rpc__.update(
            place=RPC(readonly=False), place_in_steps=RPC(readonly=False), place_locally=RPC(readonly=False)
        )

    @classmethod
    def place(cls, name):
        cls.create([{"name": name}])
        with Transaction().set_context(due=dt.date(2030, 1, 2), model=cls):
            shop_tasks.describe.apply_async_on_commit([name], task_id=name)
        if name == "refused":
            raise UserError("out of stock")

    @classmethod
    def place_in_steps(cls, name):
        shop_tasks.write.apply_async(["raise"], link_error=shop_tasks.on_error.s())
        return (shop_tasks.flaky.si() | shop_tasks.describe.si(name)).delay().id

    @classmethod
    def place_locally(cls, name):
        cls.create([{"name": name}])
        return [shop_tasks.describe(name)["orders"], shop_tasks.describe.apply([name]).get()["orders"]]

    @classmethod
    def rename(cls, orders, name):
        cls.write(orders, {"name": name})
