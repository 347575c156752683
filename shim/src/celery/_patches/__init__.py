"""Changes to Celeriac's classes that give them Celery's attributes. Importing a module applies its changes."""
