"""Track the delivery that a consumer's handler is processing in each transaction.

The consumer acknowledges that delivery when the handler returns, unless the handler has settled the delivery itself.
"""

from weakref import WeakKeyDictionary

from mesh_storage.messaging.types import Delivery

CURRENT_DELIVERY = WeakKeyDictionary[object, Delivery]()
"""Maps a transaction to its handler's delivery. Settling the delivery removes the entry."""
