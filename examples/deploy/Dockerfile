# Put this file beside your package "proj" and a requirements.txt that includes Celeriac.
FROM python:3.13-slim

RUN useradd --create-home --uid 1000 proj
WORKDIR /home/proj
COPY requirements.txt .
RUN pip install --no-cache-dir -r requirements.txt
COPY proj proj
USER 1000

# In this form the worker is process 1: it receives SIGTERM, and reaps orphans itself.
# `docker stop` waits 10 seconds; raise that with --time when you raise --grace.
CMD ["celeriac", "-A", "proj", "worker", "--loglevel=info", "--grace=8"]
