"""Reads Atoll's routes and field names from its Rust source."""

import re
from pathlib import Path

from .clients import route, texts


def sources(root: Path, *patterns: str) -> list[str]:
    """Returns each file without its comments and tests."""
    files = [text.partition("#[cfg(test)]\nmod tests {")[0] for pattern in patterns for text in texts(root, pattern)]
    return [re.sub(r"^\s*//.*\n", "", text, flags=re.M) for text in files if not re.search(r"#\[(tokio::)?test", text)]


def camel_case(name: str) -> str:
    return re.sub(r"_(\w)", lambda found: found[1].upper(), name)


def structs(text: str) -> dict[str, set[str]]:
    """Returns the serialized field names of each type that derives a serde trait."""
    found = {}
    item = r"#\[derive\([^)]*erialize[^)]*\)\]([^{;]*?)(?:struct|enum) (\w+)[^{;]*\{(.*?)^\}"
    member = r"((?:#\[[^\]]*\]\s*)*)(?:pub(?:\(\w+\))? )?(?:r#)?(\w+): "
    for attributes, name, body in re.findall(item, text, re.M | re.S):
        names = set(re.findall(r'(?:rename|alias) = "([^"]+)"', body))
        for options, field in re.findall(member, body):
            if "rename = " not in options:
                names.add(camel_case(field) if "camelCase" in attributes else field)
        found[name] = names
    return found


def names(text: str) -> set[str]:
    """Returns serde's field names, and the string literals that may be keys of a JSON value or a query."""
    return set(re.findall(r'"(\w+)"', text)).union(*structs(text).values())


def axum_routes(files: list[str]) -> set[str]:
    found = set()
    for text in files:
        for path, handlers in re.findall(r'\(\s*"(/[^"]*)",(.*?)(?=\(\s*"/|;|\Z)', text, re.S):
            found |= {route(method, path) for method in re.findall(r"\b(get|post|put|patch|delete)\(", handlers)}
    return found


def utoipa_routes(files: list[str]) -> set[str]:
    return {route(*found) for text in files for found in re.findall(r'(\w+),\s+path = "([^"]+)"', text)}


def unsupported_paths(root: Path) -> re.Pattern[str]:
    """Matches the paths under `/api` that return 501 with a hint."""
    (text,) = sources(root, "node/rest/src/common/unsupported.rs")
    patterns = re.findall(r'\(\s*"([\w*/-]+)",', text)
    return re.compile("|".join("/" + re.sub(r"\*$", ".+", each).replace("*", "[^/]+") for each in patterns))


def restrictions(root: Path) -> set[str]:
    """Returns the names, in lowercase and without separators, that fail a request unless its handler reads them."""
    (text,) = sources(root, "api/src/restrictions.rs")
    return set(re.findall(r'"([a-z]+)",', text))
