"""A booking API with FastAPI and SQLAlchemy, and its client. Neither imports juneau."""

import asyncio
import contextlib

import httpx
from fastapi import FastAPI, Request, Response
from pydantic import BaseModel
from sqlalchemy import Column, Integer, MetaData, String, Table
from sqlalchemy.dialects.postgresql import insert
from sqlalchemy.exc import DBAPIError
from sqlalchemy.ext.asyncio import create_async_engine

bookings = Table(
    "bookings",
    MetaData(),
    Column("id", Integer, primary_key=True),
    Column("guest", String, nullable=False),
    Column("idempotency_key", String, unique=True),
)


class Booking(BaseModel):
    guest: str
    idempotency_key: str | None = None


@contextlib.asynccontextmanager
async def lifespan(app):
    engine = create_async_engine("postgresql+asyncpg://postgres@db/postgres")
    try:
        yield {"engine": engine}
    finally:
        await engine.dispose()


app = FastAPI(lifespan=lifespan)


@app.post("/bookings")
async def create_booking(booking: Booking, request: Request):
    try:
        async with request.state.engine.begin() as connection:
            await connection.execute(insert(bookings).on_conflict_do_nothing(), booking.model_dump())
    except (DBAPIError, OSError):
        return Response(status_code=503)
    return Response(status_code=201)


async def book(client, guest, idempotency_key=None):
    """Book a guest, and retry until the API confirms it.

    Without an idempotency key, a request whose response was lost books the guest twice.
    """
    body = {"guest": guest, "idempotency_key": idempotency_key}
    while True:
        with contextlib.suppress(httpx.TransportError):
            response = await client.post("http://api/bookings", json=body, timeout=1)
            if response.is_success:
                return
        await asyncio.sleep(0.2)
