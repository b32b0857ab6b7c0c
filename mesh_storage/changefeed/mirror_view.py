"""What a mirror shows: aggregates by key, all as of one moment, until those of a later one take their place."""

from abc import abstractmethod
from collections.abc import ItemsView, Iterator, KeysView, Mapping, ValuesView
from typing import TYPE_CHECKING, Any, NoReturn

from mesh_storage.changefeed.types import name_of
from mesh_storage.pickle_compat import FORMER_PACKAGE, pickled_in


@pickled_in(f"{FORMER_PACKAGE}.mirrored")  # The class has no public import path.
class Snapshot(dict[str, Any]):
    """What was there at one moment, for all who read it, and for other processes."""

    # What can be done with it, for tools that list a class without its built-in base.
    if not TYPE_CHECKING:
        get, items, values = dict.get, dict.items, dict.values

    def __reduce__(self) -> tuple[Any, ...]:
        return Snapshot, (dict(self),)

    def __missing__(self, key: object) -> Any:
        if not isinstance(key, type):
            raise KeyError(key)
        return self[name_of(key)]  # one of several kinds, by its model

    def take(self, key: str, entry: object) -> None:
        """Take in a change, as long as nobody reads it."""
        if entry is None:
            super().pop(key, None)
        else:
            super().__setitem__(key, entry)


def _refuse(_snapshot: Snapshot, *_: object, **__: object) -> NoReturn:
    raise TypeError("what a mirror shows cannot be changed; change a copy, such as dict(mirror.items())")


for _name in ("__setitem__", "__delitem__", "__ior__", "clear", "pop", "popitem", "setdefault", "update"):
    setattr(Snapshot, _name, _refuse)


class Mirrored(Mapping[str, Any]):
    """A mapping whose content is replaced as a whole, so that each call, and each loop, sees one moment."""

    def __reduce__(self) -> tuple[Any, ...]:
        return self.snapshot().__reduce__()  # another process gets what it shows now

    @abstractmethod
    def snapshot(self) -> Snapshot:
        """Return the content of this moment, which stays as it is, for several lookups that must fit together."""

    def __getitem__(self, key: str) -> Any:
        return self.snapshot()[key]

    def __iter__(self) -> Iterator[str]:
        return iter(self.snapshot())

    def __len__(self) -> int:
        return len(self.snapshot())

    def keys(self) -> KeysView[str]:
        """Return the keys of this moment."""
        return self.snapshot().keys()

    def values(self) -> ValuesView[Any]:
        """Return the aggregates of this moment."""
        return self.snapshot().values()

    def items(self) -> ItemsView[str, Any]:
        """Return the keys and the aggregates of this moment."""
        return self.snapshot().items()


class MirroredAggregate(Mirrored):
    """One of several kinds of aggregates in a mirror."""

    def __init__(self, mirror: Mirrored, name: str) -> None:
        self._mirror = mirror
        self._name = name

    def snapshot(self) -> Snapshot:
        entries: Snapshot = self._mirror.snapshot()[self._name]
        return entries
