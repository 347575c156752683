"""The site's settings, with values for what it requires of the environment."""

import os

os.environ.setdefault("SHOP_SECRET_KEY", "for tests only")
os.environ.setdefault("SHOP_PAYMENT_URL", "http://payments.invalid")

from shop.settings import *  # noqa: F403
