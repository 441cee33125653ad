"""Adds E2B's `data`, `chart` and `json` formats to MIME bundles, and encodes bundles for the daemon.

`charts` is the module `exec/process/charts.py`, whose descriptions are converted to E2B's schema here.
"""

from __future__ import annotations

import base64
import json
import math
import re
import sys
import warnings
from typing import Any

# Maximum encoded size of all formats of one result.
RESULT_BYTES_MAX = 16 * 1024 * 1024
# A larger DataFrame has no `data`, because converting it could exhaust the sandbox's memory.
CELLS_MAX = 1_000_000
# Matches "Time (s)" and "Time [s]".
UNIT = re.compile(r"\s\(([^)]*)\)|\[([^]]*)\]")
BOX_FIELDS = ("min", "first_quartile", "median", "third_quartile", "max")


def extra_formats(value: Any, charts: Any) -> dict[str, Any]:
    if type(value) is str:
        return {"text/plain": value}
    if type(value) in (dict, list):
        return {"application/json": to_json(value)}
    if is_instance(value, "pandas", "DataFrame"):
        if value.size > CELLS_MAX:
            warn_omitted("data", f"the DataFrame has more than {CELLS_MAX} cells")
            return {}
        # The format has one column per name, and pandas warns if it has to drop the others itself.
        unique = value.loc[:, ~value.columns.duplicated(keep="last")]
        return {"application/vnd.atoll.data+json": to_json(unique.to_dict(orient="list"), str)}
    if is_instance(value, "matplotlib.figure", "Figure"):
        return {"application/vnd.atoll.chart+json": describe_figure(value, charts)}
    return {}


def is_instance(value: Any, module: str, name: str) -> bool:
    """Checks a type without importing its module."""
    return isinstance(value, getattr(sys.modules.get(module), name, ()))


def to_json(value: Any, fallback: Any = None) -> Any:
    """Converts a value to JSON types, with `None` for missing and infinite numbers."""
    if value is None or isinstance(value, (str, int)):
        return value
    if isinstance(value, float):
        return value if math.isfinite(value) else None
    if isinstance(value, dict):
        return {str(key): to_json(item, fallback) for key, item in value.items()}
    if isinstance(value, (list, tuple)):
        return [to_json(item, fallback) for item in value]
    if is_instance(value, "numpy", "generic") or (is_instance(value, "numpy", "ndarray") and value.size <= CELLS_MAX):
        return to_json(value.tolist(), fallback)
    if hasattr(value, "isoformat"):
        # pandas' NaT differs from itself.
        return value.isoformat() if value == value else None
    if fallback is None:
        raise TypeError(f"{type(value).__name__} has no JSON representation")
    return fallback(value)


def describe_figure(figure: Any, charts: Any) -> dict[str, Any]:
    parts = [describe_axes(axes, charts) for axes in charts.visible_axes(figure)]
    title = charts.quietly(lambda: figure._suptitle.get_text())
    if len(parts) == 1:
        return {**parts[0], "title": parts[0]["title"] or title}
    return {"type": "superchart" if parts else "unknown", "title": title, "elements": parts}


def describe_axes(axes: Any, charts: Any) -> dict[str, Any]:
    chart: dict[str, Any] = charts.chart_of_axes(axes)
    chart["title"] = chart["title"] or None
    for index, name in enumerate("xy"):
        convert_axis(chart, name, index, getattr(axes, f"{name}axis"))
    for index, element in enumerate(chart["elements"]):
        if chart["type"] == "bar":
            element["value"] = charts.number(element["value"])
        elif chart["type"] == "box_and_whisker":
            element.update({field: element.get(field) for field in BOX_FIELDS})
        elif chart["type"] in ("line", "scatter") and not element["label"]:
            element["label"] = f"{'Line' if chart['type'] == 'line' else 'Group'} {index}"
    return chart


def convert_axis(chart: dict[str, Any], name: str, index: int, axis: Any) -> None:
    """Adds an axis's unit, and replaces the coordinates of dates and categories with text."""
    unit = UNIT.search(chart[f"{name}_label"])
    chart[f"{name}_unit"] = unit and (unit[1] or unit[2])
    chart[f"{name}_label"] = chart[f"{name}_label"] or None
    ticks, labels = chart.setdefault(f"{name}_ticks", []), chart.setdefault(f"{name}_tick_labels", [])
    points = [point for element in chart["elements"] for point in element.get("points", ())]
    to_date = date_converter(axis, chart.get(f"{name}_scale"))
    if to_date:
        chart[f"{name}_scale"] = "datetime"
        ticks[:] = [to_date(tick).isoformat() for tick in ticks]
        for point in points:
            point[index] = to_date(point[index]).isoformat()
    elif chart.get(f"{name}_scale") == "categorical":
        categories = {tick: labels[position] for position, tick in enumerate(ticks)}
        for point in points:
            point[index] = categories.get(point[index], point[index])


def date_converter(axis: Any, scale: str | None) -> Any:
    """Returns the function that converts an axis's coordinates to dates, or `None` if they are not dates."""
    locator = axis.get_major_locator()
    if not is_instance(locator, "pandas.plotting._matplotlib.converter", "TimeSeries_DateLocator"):
        return sys.modules["matplotlib.dates"].num2date if scale == "datetime" else None

    # pandas plots a regular time series in periods since 1970, such as hours or months.
    def start_of_period(ordinal: float) -> Any:
        with warnings.catch_warnings():
            # Periods of business days are deprecated, although pandas still plots with them.
            warnings.simplefilter("ignore")
            period = sys.modules["pandas"].Period(ordinal=round(ordinal), freq=locator.freq)
            return period.start_time.tz_localize("UTC")

    return start_of_period


def encode(bundle: dict[str, Any]) -> dict[str, str]:
    """Converts each format to text: JSON types are serialized, and binary data becomes base64."""
    encoded, remaining = {}, RESULT_BYTES_MAX
    for mime, value in bundle.items():
        if isinstance(value, bytes):
            text = base64.b64encode(value).decode()
        elif mime.endswith("json") or not isinstance(value, str):
            text = json.dumps(to_json(value, str))
        else:
            # Lone surrogates are invalid in UTF-8.
            text = value.encode("utf-8", "backslashreplace").decode()
        size = len(json.dumps(text))
        if size > remaining:
            warn_omitted(mime, f"the result exceeds {RESULT_BYTES_MAX >> 20} MiB")
        else:
            encoded[mime], remaining = text, remaining - size
    return encoded


def warn_omitted(name: str, reason: str) -> None:
    print(f"atoll: omitted the {name} format because {reason}; write the value to a file", file=sys.stderr)
