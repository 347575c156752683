"""What the views change. Each function commits its rows together with its task or event, or neither."""

from uuid import UUID

from django.db import transaction
from django.db.models import F

from orders.models import Export, Order, Product, Status, Tenant
from orders.tasks import export_orders, fulfil


class SoldOut(Exception):
    """The product has no stock left."""


@transaction.atomic
def place_order(product: Product, order_id: UUID, email: str, card_token: str) -> Order:
    """Create an order and start its task, unless an order with this id exists."""
    details = {"product": product, "price": product.price, "email": email, "card_token": card_token}
    order, is_new = Order.objects.get_or_create(id=order_id, defaults=details)
    if is_new:
        fulfil.apply_async([order.id], task_id=order.task_id)
        # This locks the product until the commit, so it comes last.
        if not Product.objects.filter(id=product.id, stock__gt=0).update(stock=F("stock") - 1):
            raise SoldOut
    return order


@transaction.atomic
def close_order(order: Order, status: Status) -> None:
    """Mark a paid order as shipped or cancelled, and wake its task. Any other order is left as it is."""
    if order.change_status(Status.PAID, status):
        fulfil.AsyncResult(order.task_id).notify("closed", status)


@transaction.atomic
def request_export(tenant: Tenant) -> Export:
    """Create an empty export, and the task that fills it."""
    export = Export.objects.create(tenant=tenant)
    export_orders.delay(tenant.id, export.id)
    return export
