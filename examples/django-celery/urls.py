from celery_view import run_task
from django.urls import path

urlpatterns = [path("tasks/<name>", run_task)]
