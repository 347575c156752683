# Put this file beside your package "proj", a requirements.txt, and a folder "vendor" with the wheel from `make dist`.
# Name the wheel in requirements.txt by its path, as in ./vendor/celeriac-0.1.0.dev3950+g1a2b3c4d5-py3-none-any.whl[redis]
FROM python:3.13-slim

RUN useradd --create-home --uid 1000 proj
WORKDIR /home/proj
COPY requirements.txt .
COPY vendor vendor
RUN pip install --no-cache-dir -r requirements.txt
COPY proj proj
# The worker's user cannot write bytecode, so whatever is not compiled now is compiled at every start.
# pip has compiled the packages. With uv, set UV_COMPILE_BYTECODE=1 before you install them.
RUN python -m compileall -q -x site-packages /usr/local/lib proj
USER 1000

# In this form the worker is process 1: it receives SIGTERM, and reaps orphans itself.
# `docker stop` waits 10 seconds; raise that with --time when you raise --grace.
CMD ["celeriac", "-A", "proj", "worker", "--loglevel=info", "--grace=8"]
