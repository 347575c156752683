from celeriac import shared_task


@shared_task
def greet(name):
    return f"Hello, {name}"
