import shop_tasks
from pyramid.config import Configurator
from pyramid.httpexceptions import HTTPConflict


def order(request):
    name = request.matchdict["name"]
    shop_tasks.describe.apply_async_on_commit(task_id=name)
    if name == "refused":
        raise HTTPConflict
    return {}


def order_eagerly(request):
    shop_tasks.celery_app.conf.task_always_eager = True
    try:
        shop_tasks.describe.delay_on_commit()
    finally:
        shop_tasks.celery_app.conf.task_always_eager = False
    shop_tasks.describe()
    return request.notes


def main(global_config, **settings):
    with Configurator(settings=settings, root_factory=lambda request: {"in": request.tm.get().status}) as config:
        config.include("pyramid_tm")
        config.include("celeriac.contrib.pyramid")
        config.configure_celery(global_config["__file__"], global_config)
        config.add_request_method(lambda request: [], "notes", reify=True)
        config.add_route("order", "/order/{name}")
        config.add_view(order, route_name="order", renderer="json")
        config.add_route("eager", "/eager")
        config.add_view(order_eagerly, route_name="eager", renderer="json")
        return config.make_wsgi_app()
