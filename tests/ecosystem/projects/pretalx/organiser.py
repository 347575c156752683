"""What an organiser does in pretalx, before any worker runs. Prints the queue length that the admin page shows."""

import datetime as dt
import io
import re

from django.core.files.base import ContentFile
from django.test import Client
from PIL import Image
from pretalx.common.models.settings import GlobalSettings
from pretalx.event.models import Organiser
from pretalx.person.models import User

GlobalSettings().settings.update_check_enabled = False  # it would call a server on the internet
user = User.objects.get()
today = dt.datetime.now(dt.timezone.utc).date()
browser = Client(SERVER_NAME="localhost")
browser.force_login(user)

dates = {"date_from": today, "date_to": today}
event = Organiser.objects.get().events.create(name="Conf", slug="conf", email="orga@conf.test", **dates)
event.log_action("pretalx.event.create", person=user, orga=True)
for name in ("speaker", "busy", "nobody"):
    event.queued_mails.create(to=f"{name}@conf.test", subject="Grüße", text="Your talk is accepted.")
assert browser.post(event.orga_urls.send_outbox).status_code == 302

event.release_schedule("v1")
assert browser.post(event.orga_urls.schedule_export_trigger).status_code == 302

for name in ("old.png", "new.png"):
    picture = io.BytesIO()
    Image.new("RGB", (600, 600)).save(picture, "PNG")
    user.avatar.save(name, ContentFile(picture.getvalue()))
user.process_image("avatar", generate_thumbnail=True)

print("queued:", re.search(r"queue length: <strong>(.*)</strong>", browser.get("/orga/admin/").text)[1])
