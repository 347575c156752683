from django.tasks import task


@task
def welcome(name):
    return f"Hello, {name}"


@task
async def double(number):
    return 2 * number


@task(takes_context=True)
def own_id(context):
    return context.task_result.id


@task
def fail():
    raise ValueError("no stock")
