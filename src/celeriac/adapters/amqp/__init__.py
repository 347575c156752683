"""RabbitMQ broker and ``rpc://`` result store, compatible with Celery's queues."""
