"""Reads routes and models from the source of published Python clients, without importing it."""

import ast
import re
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from itertools import product
from pathlib import Path

METHODS = ("GET", "POST", "PUT", "PATCH", "DELETE")


@dataclass
class Field:
    is_required: bool
    # The identifiers in its type, some of which name models.
    types: list[str]


Models = dict[str, dict[str, Field]]


@dataclass
class Operation:
    query: list[str] = field(default_factory=list)
    request: list[str] = field(default_factory=list)
    response: list[str] = field(default_factory=list)


def route(method: str, path: str) -> str:
    return f"{method.upper()} {re.sub(r'{[^}]*}', '{}', path).rstrip('/')}"


def words(text: str) -> list[str]:
    return re.findall(r"\w+", text)


def texts(directory: Path, pattern: str) -> list[str]:
    """Fails if nothing matches, so that a new layout cannot pass as a client without differences."""
    if found := [path.read_text() for path in sorted(directory.glob(pattern))]:
        return found
    raise LookupError(f"{directory} has no {pattern}")


def reachable(models: Models, roots: Iterable[str]) -> list[str]:
    found = [name for name in dict.fromkeys(roots) if name in models]
    for name in found:
        found += sorted({inner for each in models[name].values() for inner in each.types if inner in models} - {*found})
    return found


def pydantic_models(package: Path) -> Models:
    """Reads the models of OpenAPI Generator, which Daytona uses."""
    models: Models = {}
    for text in texts(package, "models/*.py"):
        if not (found := re.search(r"^class (\w+)\(BaseModel\):(.*?)^    __properties", text, re.M | re.S)):
            continue
        fields = models[found[1]] = {}
        for name, annotation, value in re.findall(r"^    (\w+): (.+?)(?: = (.*))?$", found[2].split('"""')[-1], re.M):
            alias = re.search(r'alias="([^"]+)"', value)
            is_required = not annotation.startswith("Optional[") and not value.startswith("Field(default")
            fields[alias[1] if alias else name] = Field(is_required, words(annotation))
        fields.pop("additional_properties", None)
    return models


def generated_operations(package: Path) -> dict[str, Operation]:
    operations = {}
    for text in texts(package, "api/*_api.py"):
        functions = {part.partition("(")[0]: part for part in text.split("\n    def ")}
        for name, public in functions.items():
            if not (serializer := functions.get(f"_{name}_serialize")):
                continue
            ((method, path),) = re.findall(r"method='(\w+)',\s+resource_path='([^']+)'", serializer)
            body = re.search(r"_body_params = (\w+)", serializer)
            operations[route(method, path)] = Operation(
                re.findall(r"_query_params.append\(\s*\(\s*'([^']+)'", serializer),
                words(re.findall(rf"^ +{body[1]}: ([^,]+)", public, re.M)[0]) if body else [],
                words(" ".join(re.findall(r"'2\d\d': (.*)", public))),
            )
    return operations


def path_templates(node: ast.expr, known: dict[str, ast.expr]) -> list[str]:
    """Evaluates the expression of a path, with `{}` for each part that is not constant."""
    match node:
        case ast.Constant(value=str(text)):
            return [text]
        case ast.JoinedStr(values=parts):
            return ["".join(each) for each in product(*(path_templates(part, known) for part in parts))]
        case ast.IfExp(body=first, orelse=second):
            return path_templates(first, known) + path_templates(second, known)
        case ast.FormattedValue(value=inner) | ast.Call(func=inner):
            return path_templates(inner, known)
        case ast.Name(id=name) | ast.Attribute(attr=name) if name in known:
            paths = path_templates(known[name], {other: known[other] for other in known.keys() - {name}})
            return [path if path.startswith("/") else "{}" for path in paths]
    return ["{}"]


def handwritten_routes(text: str) -> Iterator[str]:
    """Finds the calls with a method and a path. A path that cannot be evaluated appears as `<its function>`."""
    functions = [node for node in ast.walk(ast.parse(text)) if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)]
    returns = {each.name: each.body[-1] for each in functions}
    helpers = {name: last.value for name, last in returns.items() if isinstance(last, ast.Return) and last.value}
    for function in functions:
        known = dict(helpers)
        for node in ast.walk(function):
            match node:
                case ast.Assign(targets=[ast.Name(id=name)], value=value):
                    known[name] = value
                case ast.Call(func=callee, args=[ast.Constant(value=str(method)), target, *_]) if method in METHODS:
                    for path in path_templates(target, known):
                        if path.startswith("/"):
                            yield route(method, path.partition("?")[0])
                        elif ast.unparse(callee) == "RequestSpec":
                            yield f"{method} <{function.name}>"
                case ast.Call(func=ast.Attribute(attr=method), args=[target, *_]) if method.upper() in METHODS:
                    yield from (route(method, path) for path in path_templates(target, known) if path.startswith("/"))


def attrs_models(package: Path) -> Models:
    """Reads the models of openapi-python-client, which E2B uses."""
    models: Models = {}
    for text in texts(package, "models/*.py"):
        if not (found := re.search(r"^@_attrs_define\nclass (\w+)", text, re.M)):
            continue
        classes = [node for node in ast.parse(text).body if isinstance(node, ast.ClassDef)]
        declared = [node for node in classes[0].body if isinstance(node, ast.AnnAssign)]
        types = [node.annotation for node in declared if ast.unparse(node.target) != "additional_properties"]
        keys = re.findall(r'd\.pop\(\s*"([^"]+)"(,\s*UNSET)?', text)
        models[found[1]] = {
            key: Field(not default, words(ast.unparse(annotation)))
            for (key, default), annotation in zip(keys, types, strict=True)
        }
        # The values of a map.
        for node in declared[len(types) :]:
            models[found[1]][""] = Field(False, words(ast.unparse(node.annotation)))
    return models


def attrs_operations(package: Path) -> dict[str, Operation]:
    operations = {}
    for text in texts(package, "api/*/[!_]*.py"):
        ((method, path),) = re.findall(r'"method": "(\w+)",\s+"url": f?"([^"]+)"', text)
        operations[route(method, path)] = Operation(
            re.findall(r'params\["([^"]+)"\]', text),
            words(" ".join(re.findall(r"^    body: (.*)", text, re.M))),
            re.findall(r"(?:response_2\d\d|componentsschemas)\w* = \(?\s*(\w+)\.from_dict", text),
        )
    return operations


def protobuf_requests(package: Path) -> Models:
    """Returns the messages that a client sends. No field of a response is required in Protocol Buffers."""
    models: Models = {}
    for text in texts(package, "*/*_pb.py"):
        for node in ast.walk(ast.parse(text)):
            if isinstance(node, ast.ClassDef):
                declared = re.findall(r"^ *([\w<>,. ]+) ([a-z_]\w*) = \d+", ast.unparse(node), re.M)
                models.setdefault(node.name, {}).update({name: Field(False, words(kind)) for kind, name in declared})
    return {name: models[name] for name in reachable(models, (name for name in models if name.endswith("Request")))}
