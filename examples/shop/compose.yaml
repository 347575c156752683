# For development: the passwords are not secret, and the payment provider is a stand-in.
name: shop

x-shop: &shop
  build: .
  restart: unless-stopped
  environment:
    PGHOST: postgres
    PGUSER: shop
    PGPASSWORD: development
    SHOP_SECRET_KEY: development
    SHOP_PAYMENT_URL: http://provider:8001
  depends_on:
    migrate: {condition: service_completed_successfully}

services:
  postgres:
    image: postgres:17
    restart: unless-stopped
    environment:
      POSTGRES_USER: shop
      POSTGRES_PASSWORD: development
    volumes: [postgres:/var/lib/postgresql/data]
    healthcheck:
      # Over TCP, because the server that creates the database listens only on its socket.
      test: [CMD, pg_isready, --host=127.0.0.1, --username=shop]
      interval: 2s
      retries: 30

  migrate:
    <<: *shop
    command: [python, manage.py, migrate]
    restart: "no"
    depends_on:
      postgres: {condition: service_healthy}

  site:
    <<: *shop
    ports: ["127.0.0.1:8000:8000"]
    stop_grace_period: 25s

  worker:
    <<: *shop
    command: [celeriac, -A, shop, worker, --concurrency=4, --loglevel=info, --grace=60]
    stop_grace_period: 65s  # longer than --grace
    deploy: {replicas: 2}

  scheduler:
    <<: *shop
    command: [celeriac, -A, shop, beat, --loglevel=info]

  provider:
    build: .
    init: true  # it does not handle SIGTERM itself
    command: [python, provider.py, 0.0.0.0, "8001"]

volumes:
  postgres:
