"""A FastAPI app that queues jobs and works on them in the same process.

Run it with ``uvicorn --app-dir examples fastapi_app:app``.
"""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from datetime import timedelta

from fastapi import FastAPI, HTTPException
from pydantic import BaseModel, NonNegativeInt

from sprawl.client import Client, LeasedMessage, Receipt
from sprawl.errors import HandlerFailed, Timeout

client = Client.from_env()


class Email(BaseModel):
    """An email to send."""

    to: str
    subject: str


async def send_email(message: LeasedMessage) -> dict[str, str]:
    """Handle one job. An exception retries it, or is returned to a waiting request."""
    email = Email.model_validate_json(message.data)
    if "@" not in email.to:
        raise ValueError(f"{email.to} is not an address")
    print(f"sent {email.subject} to {email.to}", flush=True)
    return {"sent_to": email.to}


@asynccontextmanager
async def lifespan(_app: FastAPI) -> AsyncIterator[None]:
    """Run a worker while the app runs. Uvicorn handles the signals."""
    worker = client.worker(
        "mailer",
        send_email,
        topics=["emails"],
        concurrency=8,
        timeout_s=timedelta(minutes=1),
        max_attempts=3,
    )
    async with client, asyncio.TaskGroup() as tasks:
        tasks.create_task(worker.run(handle_signals=False))
        yield
        worker.stop()


app = FastAPI(lifespan=lifespan)


@app.post("/emails", status_code=202)
async def queue_email(email: Email, delay_s: NonNegativeInt = 0) -> Receipt:
    """Queue an email, and respond once the job is stored."""
    return await client.publish("emails", json=email, delay_s=delay_s)


@app.post("/emails/now")
async def send_email_now(email: Email) -> dict[str, str]:
    """Queue an email, and respond with the worker's result."""
    try:
        return await client.request("emails", json=email, timeout_s=30)
    except HandlerFailed as error:
        raise HTTPException(422, error.detail) from error
    except Timeout as error:
        raise HTTPException(504, error.detail) from error
