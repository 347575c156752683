from datetime import timedelta

from django.utils import timezone
from orders.models import Export, Tenant
from orders.services import request_export


def test_a_tenant_does_not_wait_for_the_backlog_of_another(db, celery_sandbox):
    big = Tenant.objects.create(name="Big")
    small = Tenant.objects.create(name="Small")
    for tenant in [big] * 20 + [small]:
        request_export(tenant)
    tenants = [run.args[0] for run in celery_sandbox.drain()]
    assert small.id in tenants[:2]
    assert not Export.objects.filter(content="").exists()


def test_only_members_get_an_export(client, product, seller, celery_sandbox):
    ours = request_export(product.tenant)
    theirs = request_export(Tenant.objects.create(name="Globex"))
    celery_sandbox.drain()
    assert client.get(f"/exports/{ours.id}.csv").text.startswith("id,placed_at,")
    assert client.get(f"/exports/{theirs.id}.csv").status_code == 404


def test_old_exports_are_deleted_every_night(product, celery_sandbox):
    Export.objects.create(tenant=product.tenant)
    Export.objects.update(requested_at=timezone.now() - timedelta(days=8))
    recent = Export.objects.create(tenant=product.tenant)
    celery_sandbox.advance("1 day")
    assert Export.objects.get() == recent
