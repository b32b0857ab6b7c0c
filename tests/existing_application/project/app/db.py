"""The engines of a help desk that does not know the library yet."""

import os
import uuid

from sqlalchemy import create_engine
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column, sessionmaker

engine = create_engine(os.environ["DATABASE_URL"])
SessionLocal = sessionmaker(engine)
async_engine = create_async_engine(engine.url.set(drivername="postgresql+asyncpg"))
AsyncSessionLocal = async_sessionmaker(async_engine)


class Base(DeclarativeBase):
    id: Mapped[uuid.UUID] = mapped_column(primary_key=True, default=uuid.uuid4)
