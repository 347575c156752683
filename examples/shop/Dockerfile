# One image for the site, the workers, the scheduler and the migration.
FROM python:3.13-slim

ENV PYTHONUNBUFFERED=1
RUN useradd --create-home --uid 1000 shop
WORKDIR /srv/shop
COPY requirements.txt .
COPY vendor vendor
# The wheel's name includes its commit.
RUN pip install --no-cache-dir "$(ls vendor/celeriac-*.whl)[django,postgresql,web]" -r requirements.txt
COPY . .
# The service's user cannot write bytecode, so whatever is not compiled now is compiled at every start.
# pip has compiled the packages. With uv, set UV_COMPILE_BYTECODE=1 before you install them.
RUN python -m compileall -q -x site-packages /usr/local/lib .
USER 1000

# Give every command as a list. A shell would not pass SIGTERM on.
CMD ["gunicorn", "--bind=0.0.0.0:8000"]
