"""Tests run their tasks in the sandbox: on a simulated clock, without a worker."""

from threading import Thread

import pytest
import shop
from orders.models import Product, Tenant
from provider import Provider


@pytest.fixture
def celery_sandbox_app():
    return shop.app


@pytest.fixture
def celery_sandbox_parameters():
    return {"propagate": True}


@pytest.fixture
def provider(settings):
    with Provider("127.0.0.1", 0) as server:
        settings.PAYMENT_URL = f"http://127.0.0.1:{server.server_port}"
        Thread(target=server.serve_forever, args=[0.01]).start()
        yield server
        server.shutdown()


@pytest.fixture
def product(db):
    return Product.objects.create(tenant=Tenant.objects.create(name="Acme"), name="Anvil", price="120.00", stock=1)


@pytest.fixture
def seller(client, django_user_model, product):
    user = django_user_model.objects.create_user("bob")
    product.tenant.members.add(user)
    client.force_login(user)
    return user
