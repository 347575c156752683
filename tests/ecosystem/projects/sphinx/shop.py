from celeriac import Celeriac, shared_task

app = Celeriac("shop")


@app.task
def add(x: int, y: int = 1) -> int:
    """Add two numbers."""
    return x + y


@shared_task(bind=True)
def resize(self, path):
    """Resize a photo."""


def plain():
    """Not a task."""
