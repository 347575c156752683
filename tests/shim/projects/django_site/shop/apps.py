from django.apps import AppConfig
from django.core import checks


class ShopConfig(AppConfig):
    name = "shop"

    def ready(self):
        checks.register(lambda **kwargs: [checks.Warning("the shop is empty", id="shop.W001")])
