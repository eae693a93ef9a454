"""Feature flags for each VPC, with FastAPI, SQLAlchemy, PostgreSQL, Prometheus and OpenTelemetry.

Each library is set up as for one process of uvicorn. Only `Flags` and `get_service` are written for juneau.
"""

import asyncio
import os
from contextlib import asynccontextmanager
from typing import Annotated

from fastapi import Depends, FastAPI, HTTPException, Path, Request
from opentelemetry import trace
from opentelemetry.exporter.otlp.proto.http.trace_exporter import OTLPSpanExporter
from opentelemetry.instrumentation.fastapi import FastAPIInstrumentor
from opentelemetry.sdk.resources import Resource
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import BatchSpanProcessor
from prometheus_fastapi_instrumentator import Instrumentator
from sqlalchemy import func, select
from sqlalchemy.dialects.postgresql import insert
from sqlalchemy.ext.asyncio import AsyncSession, async_sessionmaker, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column

from juneau.services import VpcService

DEFAULT_URL = "postgresql+asyncpg://postgres@postgres.data.svc.cluster.local/postgres"
MAX_FLAGS = 1000  # for each VPC

engine = create_async_engine(os.environ.get("DATABASE_URL", DEFAULT_URL), pool_pre_ping=True)
new_session = async_sessionmaker(engine)

provider = TracerProvider(resource=Resource.create({"service.name": "flags"}))
if "OTEL_EXPORTER_OTLP_ENDPOINT" in os.environ:
    provider.add_span_processor(BatchSpanProcessor(OTLPSpanExporter()))
trace.set_tracer_provider(provider)


class Base(DeclarativeBase):
    pass


class Flag(Base):
    __tablename__ = "flags"

    storage_key: Mapped[str] = mapped_column(primary_key=True)  # a later VPC may get the name, but not this
    name: Mapped[str] = mapped_column(primary_key=True)
    enabled: Mapped[bool]


@asynccontextmanager
async def lifespan(app):
    async with engine.begin() as connection:
        await connection.run_sync(Base.metadata.create_all)
    yield
    await engine.dispose()


app = FastAPI(lifespan=lifespan)
FastAPIInstrumentor.instrument_app(app)
Instrumentator().instrument(app)  # without `expose`, which would show tenants the requests of all


class Flags(VpcService, app=app, start_timeout_s=20):
    pod_env = {"FLAGS_URL": "http://{address}:8000"}

    async def start(self):
        # One busy VPC must leave connections for the others.
        self.share_of_pool = asyncio.Semaphore(3)


async def get_service(request: Request) -> Flags:
    trace.get_current_span().set_attribute("vpc", request.state.vpc)
    return request.state.service


Service = Annotated[Flags, Depends(get_service)]


async def get_session(service: Service):
    async with service.share_of_pool, new_session() as session:
        yield session


Session = Annotated[AsyncSession, Depends(get_session)]
Name = Annotated[str, Path(pattern=r"^[\w.-]{1,100}$")]


@app.get("/flags")
async def list_flags(service: Service, session: Session) -> dict[str, bool]:
    query = select(Flag).filter_by(storage_key=service.vpc.storage_key).order_by(Flag.name)
    return {flag.name: flag.enabled for flag in await session.scalars(query)}


@app.put("/flags/{name}", status_code=204)
async def set_flag(name: Name, enabled: bool, service: Service, session: Session) -> None:
    key = service.vpc.storage_key
    others = await session.scalar(select(func.count()).where(Flag.storage_key == key, Flag.name != name))
    if others >= MAX_FLAGS:
        raise HTTPException(409, f"a VPC may have {MAX_FLAGS} flags")

    row = insert(Flag).values(storage_key=key, name=name, enabled=enabled)
    await session.execute(row.on_conflict_do_update(Flag.__table__.primary_key, set_={"enabled": enabled}))
    await session.commit()
