"""The web server of the agent: `uvicorn service:api`."""

import hashlib
import secrets
from pathlib import Path
from typing import Annotated

from assistant import answer, app
from fastapi import Body, FastAPI, HTTPException, Request, Response
from fastapi.responses import FileResponse

from celeriac.contrib.fastapi import exception_handlers, lifespan
from celeriac.web.asgi import status_app


def id_prefix(visitor: str) -> str:
    """Return how the ids of a visitor's tasks begin. With logins, store each task's owner in your database instead."""
    return hashlib.sha256(visitor.encode()).hexdigest()[:24]


def is_owner(request: Request, task_id: str) -> bool:
    visitor = request.cookies.get("visitor")
    return visitor is not None and task_id.startswith(id_prefix(visitor))


api = FastAPI(lifespan=lifespan(app), exception_handlers=exception_handlers())
api.mount("/celery", status_app(app, streams=True, authorize=is_owner))


@api.get("/")
async def page() -> FileResponse:
    return FileResponse(Path(__file__).with_name("page.html"))


@api.post("/questions")
async def ask(request: Request, response: Response, question: Annotated[str, Body(embed=True, max_length=2000)]) -> str:
    """Start the agent, and return the id of its task."""
    visitor = request.cookies.get("visitor") or secrets.token_urlsafe()
    response.set_cookie("visitor", visitor, httponly=True, samesite="strict")
    task_id = f"{id_prefix(visitor)}-{secrets.token_hex(8)}"
    await answer.aapply_async([question], task_id=task_id)
    return task_id


@api.post("/questions/{task_id}/decisions")
def decide(
    request: Request,
    task_id: str,
    call_id: Annotated[str, Body(pattern=r"^[\w.:-]{1,150}$")],
    is_approved: Annotated[bool, Body()],
) -> None:
    """Approve or decline one tool call."""
    if not is_owner(request, task_id):
        raise HTTPException(403)
    app.AsyncResult(task_id).notify(f"approval:{call_id}", is_approved, key=call_id)


@api.post("/questions/{task_id}/stop")
def stop(request: Request, task_id: str) -> None:
    """Stop the agent. The text that it has written so far stays."""
    if not is_owner(request, task_id):
        raise HTTPException(403)
    app.AsyncResult(task_id).revoke()
