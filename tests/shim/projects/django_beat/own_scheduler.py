from django_celery_beat.schedulers import DatabaseScheduler, ModelEntry


class Entry(ModelEntry):
    def is_due(self):
        open("ran-subclass", "w").close()
        return super().is_due()


class Scheduler(DatabaseScheduler):
    Entry = Entry
