"""The site's pages."""

from django.urls import path
from reports import views

urlpatterns = [path("count/", views.count), path("status/<task_id>/", views.status, name="status")]
