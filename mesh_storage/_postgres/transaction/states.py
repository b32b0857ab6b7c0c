"""The states of a transaction. The aliases serve hot paths, because Python 3.11 looks up enum members slowly."""

from enum import Enum, IntEnum, auto


class TransactionState(Enum):
    """Whether a transaction may still use its connection."""

    OPEN = auto()
    RELEASED = auto()
    """The connection belongs to the pool again."""
    DISCARDED = auto()
    """The connection is closed, or will be by the thread or task that is still running a statement on it."""


class BeginMode(IntEnum):
    """How a transaction begins. Each mode does more than the preceding one."""

    AUTOCOMMIT = auto()
    """No BEGIN is sent. Reads at READ COMMITTED need none, because each statement takes a new snapshot anyway."""
    PIPELINED = auto()
    """BEGIN is sent with the first statement."""
    WITH_EVENTS = auto()
    """Each transaction begins and ends through SQLAlchemy, for the sake of listeners."""
    WITH_CHECKOUT = auto()
    """Each transaction also repeats the `checkout` event, because a listener has left its SQL uncommitted."""


OPEN, RELEASED, DISCARDED = TransactionState
AUTOCOMMIT, PIPELINED, WITH_EVENTS, WITH_CHECKOUT = BeginMode
