"""A page that sends a task, and one that shows its status."""

from django.core.cache import cache
from django.http import HttpRequest, HttpResponse, JsonResponse
from django.shortcuts import redirect

from reports.tasks import count_words


def count(request: HttpRequest) -> HttpResponse:
    return redirect("status", count_words.enqueue(request.POST["text"]).id)


def status(_request: HttpRequest, task_id: str) -> HttpResponse:
    result = count_words.get_result(task_id)
    words = result.return_value if result.status == "SUCCESSFUL" else None
    return JsonResponse({"status": result.status, "words": words, "heartbeat": cache.get("heartbeat")})
