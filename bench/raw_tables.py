"""Parses the Markdown tables that the benchmarks print."""

import re
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace

from figures import RATIO, Figure

# Each printed unit's factor and stored unit.
UNITS = {"ms": (1, "ms"), "s": (1000, "ms"), "MiB": (1, "MiB"), "/s": (1, "/s"), RATIO: (1, RATIO)}
SMALL_CLUSTER = "3 nodes"


class ParseError(Exception):
    pass


@dataclass(frozen=True)
class RawRow:
    """A printed row. Its quantities are parsed on demand, because some rows have none."""

    label: str
    median: str
    p99: str = ""
    samples: str = ""
    reference_name: str = ""
    reference: str = ""


def parse_quantity(text: str) -> tuple[float, str]:
    match = re.fullmatch(r"(\d+(?:\.\d+)?) ?(\S+)", text)
    if not match or match[2] not in UNITS or not float(match[1]):
        raise ParseError(f"'{text}' is not a positive quantity")
    factor, unit = UNITS[match[2]]
    return round(float(match[1]) * factor, 3), unit


def to_figure(row: RawRow) -> Figure:
    value, unit = parse_quantity(row.median)
    figure = Figure(value, unit, samples=int(row.samples) if row.samples else None)
    if not row.reference:
        return figure
    reference, reference_unit = parse_quantity(row.reference)
    if reference_unit != unit:
        raise ParseError(f"'{row.median}' and '{row.reference}' are not comparable")
    return replace(figure, reference=reference)


def comparison_rows(rows: list[list[str]]) -> Iterator[RawRow]:
    for cells in rows:
        yield RawRow(*cells[:4]) if cells[4] == "–" else RawRow(*cells[:6])


def single_rows(rows: list[list[str]]) -> Iterator[RawRow]:
    return (RawRow(*cells[:4]) for cells in rows)


def images_rows(rows: list[list[str]]) -> Iterator[RawRow]:
    """The unit is at the end of the label."""
    for label, atoll, docker in rows:
        label, _, unit = label.removesuffix(")").rpartition(" (")
        yield RawRow(label, f"{atoll} {unit}", reference_name="Docker", reference=docker and f"{docker} {unit}")


def scale_rows(rows: list[list[str]]) -> Iterator[RawRow]:
    """The reference is the small cluster's row for the same measurement."""
    results = {label: result for label, result in rows}
    for label, result in rows:
        reference = results.get(f"{SMALL_CLUSTER}: {label.partition(': ')[2]}", "")
        yield RawRow(label, result, reference_name=SMALL_CLUSTER, reference=reference)


def overload_rows(rows: list[list[str]]) -> Iterator[RawRow]:
    """A latency's cell also holds the idle latency."""
    for label, result, *_ in rows:
        if match := re.fullmatch(r"(\S+ ms), \S+ × (\S+ ms) \(n = (\d+)\)", result):
            yield RawRow(label, match[1], samples=match[3], reference_name="idle", reference=match[2])
        else:
            yield RawRow(label, result.partition(" (")[0])


# The formats, by their header.
FORMATS: dict[str, Callable[[list[list[str]]], Iterator[RawRow]]] = {
    "| measurement | Atoll: median | p99 | n | reference | median | p99 | n | Atoll ÷ reference |": comparison_rows,
    "| measurement | median | p99 | n | target |": single_rows,
    "| Measurement | Atoll | Docker |": images_rows,
    "| Measurement | Result |": scale_rows,
    "| Measurement | Result | Reference | Target | Status |": overload_rows,
}


def parse(output: str) -> Iterator[RawRow]:
    """Yields the rows of all tables in a known format."""
    for table in re.findall(r"(?:^\|.*\n?)+", output, re.MULTILINE):
        header, *lines = table.splitlines()
        if header in FORMATS:
            yield from FORMATS[header]([[cell.strip() for cell in line.split("|")[1:-1]] for line in lines[1:]])
