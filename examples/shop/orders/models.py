"""Several tenants sell their products through one site."""

from django.conf import settings
from django.db import models


class Tenant(models.Model):
    """A seller. Its members ship its orders and export them."""

    name = models.CharField(max_length=100, unique=True)
    members = models.ManyToManyField(settings.AUTH_USER_MODEL, related_name="tenants")

    def __str__(self) -> str:
        return self.name


class Product(models.Model):
    """Something that a tenant sells."""

    tenant = models.ForeignKey(Tenant, models.PROTECT)
    name = models.CharField(max_length=100)
    price = models.DecimalField(max_digits=8, decimal_places=2)
    stock = models.PositiveIntegerField()

    def __str__(self) -> str:
        return self.name


class Status(models.TextChoices):
    """An order is placed, and then declined or paid. A paid one is shipped, or else cancelled and then refunded."""

    PLACED = "placed"
    DECLINED = "declined"
    PAID = "paid"
    SHIPPED = "shipped"
    CANCELLED = "cancelled"
    REFUNDED = "refunded"


class Order(models.Model):
    """One item for one customer. The form brings the id, so a form that is sent twice makes one order."""

    id = models.UUIDField(primary_key=True)
    product = models.ForeignKey(Product, models.PROTECT)
    price = models.DecimalField(max_digits=8, decimal_places=2)
    email = models.EmailField()
    card_token = models.CharField(max_length=100)
    status = models.CharField(max_length=10, choices=Status, default=Status.PLACED)
    placed_at = models.DateTimeField(auto_now_add=True)

    def __str__(self) -> str:
        return str(self.id)

    @property
    def task_id(self) -> str:
        """The id of the task that fulfils this order."""
        return f"order-{self.id}"

    def change_status(self, old: Status, new: Status) -> bool:
        """Change the status if it is `old`, and return whether it was. Of two concurrent calls, one succeeds."""
        return Order.objects.filter(id=self.id, status=old).update(status=new) == 1


class Export(models.Model):
    """A tenant's orders as CSV. The content is empty until a worker has written it."""

    tenant = models.ForeignKey(Tenant, models.CASCADE)
    content = models.TextField(blank=True)
    requested_at = models.DateTimeField(auto_now_add=True)

    def __str__(self) -> str:
        return f"orders-{self.pk}.csv"
