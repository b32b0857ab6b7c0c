"""Compute the map positions of a network's cities and their labels."""

import itertools
import math
import unicodedata
from collections.abc import Iterable, Iterator, Mapping
from typing import NamedTuple

from network import Link, Network

MAP_WIDTH = 820.0
MAP_HEIGHT = 420.0
"""The size of the map area available for cities, excluding their labels."""
RADIUS = 6.0
"""The radius of a city marker."""
NAME_SIZE = 14.0
TEXT_SIZE = 13.0
LINE_HEIGHT = 1.35
"""The height of a line of text, as a multiple of the font size."""
RINGS = 4
"""The number of rings around a city that are searched for the best label position."""


class Point(NamedTuple):
    """A position in the picture. The y axis points down."""

    x: float
    y: float


class Box(NamedTuple):
    """A rectangle in the picture."""

    left: float
    top: float
    right: float
    bottom: float

    def overlaps(self, other: Box) -> bool:
        """Return whether two boxes overlap. Boxes that only share an edge do not overlap."""
        across = self.left < other.right and other.left < self.right
        return across and self.top < other.bottom and other.top < self.bottom

    def contains(self, point: Point) -> bool:
        """Return whether a point is strictly inside the box."""
        return self.left < point.x < self.right and self.top < point.y < self.bottom


class Label(NamedTuple):
    """The position of a city's label."""

    box: Box
    anchor: str
    """The SVG `text-anchor` value, which determines how the text is aligned at `x`."""
    distant: bool
    """Whether the label is far enough from its city to need a leader line."""

    @property
    def x(self) -> float:
        """The x coordinate at which the text is anchored."""
        middle = (self.box.left + self.box.right) / 2
        return {"start": self.box.left, "middle": middle, "end": self.box.right}[self.anchor]


def project(network: Network) -> dict[str, Point]:
    """Return the map position of each city, using an equirectangular projection centered on the middle latitude."""
    latitudes = [latitude for latitude, _ in network.positions.values()] or [0.0]
    shrink = math.cos(math.radians((min(latitudes) + max(latitudes)) / 2))
    places = {city: Point(east * shrink, -north) for city, (north, east) in network.positions.items()}
    known = list(places.values()) or [Point(0, 0)]
    (left, right), (top, bottom) = ((min(values), max(values)) for values in zip(*known, strict=True))
    # Cities without coordinates are drawn on an ellipse around the other cities.
    unknown = [city for city in network.cities if city not in places]
    for i, city in enumerate(unknown):
        angle = 2 * math.pi * i / len(unknown)
        across = 0.8 * (right - left) or 1.0
        down = 0.8 * (bottom - top) or 0.5
        places[city] = Point((left + right) / 2 + across * math.cos(angle), (top + bottom) / 2 + down * math.sin(angle))
    (left, right), (top, bottom) = ((min(values), max(values)) for values in zip(*places.values(), strict=True))
    scale = min(MAP_WIDTH / (right - left or 1), MAP_HEIGHT / (bottom - top or 1))
    return {city: Point(scale * (places[city].x - left), scale * (places[city].y - top)) for city in network.cities}


def place_labels(
    points: Mapping[str, Point], links: Iterable[Link], details: Mapping[str, list[str]]
) -> dict[str, Label]:
    """Position each city's label so that it overlaps no other label and covers the links as little as possible.

    A label consists of the city's name and, below the name, space for the longest of the city's details.
    """
    taken = [around(point) for point in points.values()]
    ink = [dot for link in links for dot in dots(points[link.a], points[link.b])]
    labels: dict[str, Label] = {}
    for city, point in points.items():
        widths = [text_width(city, NAME_SIZE, bold=True), *(text_width(text, TEXT_SIZE) for text in details[city])]
        width, height = max(widths), LINE_HEIGHT * (NAME_SIZE + (TEXT_SIZE if details[city] else 0))
        rings = (candidates(point, width, height, ring) for ring in itertools.count())
        near = itertools.chain.from_iterable(itertools.islice(rings, RINGS))
        far = itertools.chain.from_iterable(rings)
        free = [label for label in near if not any(map(label.box.overlaps, taken))]
        if not free:
            free = [next(label for label in far if not any(map(label.box.overlaps, taken)))]
        labels[city] = min(free, key=lambda label: sum(map(label.box.contains, ink)))
        taken.append(labels[city].box)
    return labels


def candidates(point: Point, width: float, height: float, ring: int) -> Iterator[Label]:
    """Yield candidate label positions around a city, best first. Higher `ring` values are farther from the city."""
    for right, down in ((1, 0), (-1, 0), (0, -1), (0, 1), (1, -1), (1, 1), (-1, -1), (-1, 1)):
        distance = (RADIUS + 7 + 10 * ring) / math.hypot(right, down)
        left = point.x + right * distance - width * (1 - right) / 2
        top = point.y + down * distance - height * (1 - down) / 2
        anchor = {1: "start", 0: "middle", -1: "end"}[right]
        yield Label(Box(left, top, left + width, top + height), anchor, distant=ring > 1)


def around(point: Point) -> Box:
    """Return the bounding box of a city marker."""
    size = RADIUS + 3
    return Box(point.x - size, point.y - size, point.x + size, point.y + size)


def dots(a: Point, b: Point) -> Iterator[Point]:
    """Yield points along the line from `a` to `b`, about 4 units apart."""
    number = int(math.dist(a, b) / 4) + 1
    return (Point(a.x + (b.x - a.x) * i / number, a.y + (b.y - a.y) * i / number) for i in range(number + 1))


def text_width(text: str, size: float, *, bold: bool = False) -> float:
    """Estimate the rendered width of a string, erring on the wide side."""
    wide = sum(
        0.4 if c in " .,:;()'|fijlt-" else 0.98 if c in "mwMW%@" else 0.78 if c.isupper() else 0.66 for c in text
    )
    wide += sum(0.4 for c in text if unicodedata.east_asian_width(c) in "WF")
    return size * wide * (1.14 if bold else 1.0)
