"""The figures of one release, and their file."""

import json
from dataclasses import asdict, dataclass
from pathlib import Path

FILE = Path(__file__).with_name("results.json")
RATIO = "×"


@dataclass(frozen=True)
class Figure:
    value: float
    # "ms", "MiB", "/s" or RATIO.
    unit: str
    # The reference's value from the same run, in the same unit.
    reference: float | None = None
    samples: int | None = None

    @property
    def ratio(self) -> float | None:
        if self.unit == RATIO:
            return self.value
        return self.value / self.reference if self.reference else None


@dataclass
class Results:
    version: str
    commit: str
    date: str
    machine: str
    references: str
    # Circumstances that limit the validity of the figures.
    notes: list[str]
    # The keys are ROW.LEVEL. A figure that was not measured is None.
    figures: dict[str, Figure | None]


def load(path: Path = FILE) -> Results:
    fields = json.loads(path.read_text())
    figures = {key: figure and Figure(**figure) for key, figure in fields.pop("figures").items()}
    return Results(**fields, figures=figures)


def save(results: Results, path: Path = FILE) -> None:
    """Writes one line for each figure, so that diffs are readable."""

    def members(fields: dict[str, object], indent: str) -> str:
        return ",\n".join(f'{indent}"{key}": {json.dumps(value, ensure_ascii=False)}' for key, value in fields.items())

    fields = asdict(results)
    figures = members(fields.pop("figures"), "    ")
    path.write_text(f'{{\n{members(fields, "  ")},\n  "figures": {{\n{figures}\n  }}\n}}\n')


def format_quantity(value: float, unit: str) -> str:
    """Rounds to three significant digits, but never rounds a whole number."""
    if unit == "ms" and value >= 999.5:
        value, unit = value / 1000, "s"
    decimals = 0 if value >= 99.95 else 1 if value >= 9.995 else 2 if value >= 0.0995 else 3
    return f"{value:,.{decimals}f}{'' if unit == '/s' else ' '}{unit}"
