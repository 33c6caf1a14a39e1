x-app: &app
  image: django:debian
  restart: unless-stopped
  working_dir: /app
  volumes: ['./app:/app:ro']
  environment: {DJANGO_SETTINGS_MODULE: shop.settings, DB_PASSWORD: example}
  links: [db]
  depends_on:
    migrate: {condition: service_completed_successfully}
    redis: {condition: service_healthy}
x-flocker: {placement: spread}
services:
  web:
    <<: *app
    command: python3 -m gunicorn --bind :8000 --timeout 120 'django.core.wsgi:get_wsgi_application()'
    ports: ['$PORT1:8000']
  worker:
    <<: *app
    command: python3 -m celery --app shop.tasks worker --concurrency 1 --without-mingle
  migrate:
    <<: *app
    restart: 'no'
    command: python3 -m django migrate --run-syncdb
    depends_on: {db: {condition: service_healthy}}
  db:
    image: postgres-auth:debian
    restart: unless-stopped
    environment: {POSTGRES_PASSWORD: example}
    volumes: ['db:/var/lib/postgresql']
    healthcheck: {test: [CMD-SHELL, 'pg_isready -h 127.0.0.1', -U, postgres], interval: 3s, retries: 40}
  redis:
    image: redis:debian
    restart: unless-stopped
    volumes: ['queue:/data']
    healthcheck: {test: [CMD, redis-cli, ping], interval: 3s, retries: 40}
volumes:
  db:
  queue:
