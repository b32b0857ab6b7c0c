"""The engines of a help desk that does not know the library yet."""

import os

from sqlalchemy import create_engine
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine
from sqlalchemy.orm import DeclarativeBase, sessionmaker

engine = create_engine(os.environ["DATABASE_URL"])
SessionLocal = sessionmaker(engine)
async_engine = create_async_engine(engine.url.set(drivername="postgresql+asyncpg"))
AsyncSessionLocal = async_sessionmaker(async_engine)


class Base(DeclarativeBase):
    pass
