"""The settings and the app of Alliance Auth's project template, with the Redis server of this test."""

import os

from allianceauth.project_template.project_name.settings.base import *  # noqa: F403

CACHES = {"default": {"BACKEND": "django_redis.cache.RedisCache", "LOCATION": os.environ["REDIS_URL"]}}
BROKER_URL = os.environ["REDIS_URL"]
CELERY_ALWAYS_EAGER = True
INSTALLED_APPS += ["allianceauth.services.modules.discord"]  # noqa: F405
LOGGING = None
SITE_URL = "https://example.com"
ESI_SSO_CALLBACK_URL = DISCORD_CALLBACK_URL = f"{SITE_URL}/callback"
ESI_SSO_CLIENT_ID = ESI_SSO_CLIENT_SECRET = DISCORD_APP_ID = DISCORD_APP_SECRET = DISCORD_BOT_TOKEN = "test"
ESI_USER_CONTACT_EMAIL = "admin@example.com"
DISCORD_GUILD_ID = "1"
PASSWORD_HASHERS = ["django.contrib.auth.hashers.MD5PasswordHasher"]
