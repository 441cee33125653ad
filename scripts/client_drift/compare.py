"""Lists what each client uses and Atoll lacks. Each difference has the form `KIND SUBJECT`."""

import json
import re
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

from . import clients, server
from .clients import Models, Operation

# A route or field of a client, and whether Atoll has it.
Checks = Iterator[tuple[str, bool]]
Json = dict[str, Any]


def fields(kind: str, model: str, models: Models, ours: set[str]) -> Checks:
    for name, field in models[model].items():
        if name and (kind == "request" or field.is_required):
            yield f"{kind} {model}.{name}", name in ours


def properties(schema: Json, document: Json) -> Json:
    """Returns the properties of an OpenAPI schema, through references, arrays, maps and unions."""
    if "$ref" in schema:
        return properties(document["components"]["schemas"][schema["$ref"].rpartition("/")[2]], document)
    found = dict(schema.get("properties", {}))
    for inner in [
        *schema.get("oneOf", []),
        *schema.get("allOf", []),
        schema.get("items"),
        schema.get("additionalProperties"),
    ]:
        found |= properties(inner, document) if isinstance(inner, dict) else {}
    return found


def by_schema(kind: str, types: list[str], models: Models, schema: Json, document: Json) -> Checks:
    ours = properties(schema, document)
    for model in models.keys() & types:
        yield from fields(kind, model, models, set(ours))
        others = {name: each for name, each in models.items() if name != model}
        for name in models[model].keys() & ours:
            yield from by_schema(kind, models[model][name].types, others, ours[name], document)


def by_file(kind: str, roots: Iterable[str], models: Models, files: list[set[str]]) -> Checks:
    """For APIs without a schema: compares each model with the source file that has most of its fields."""
    for model in clients.reachable(models, roots):
        yield from max((list(fields(kind, model, models, names)) for names in files), key=matches)


def matches(checks: list[tuple[str, bool]]) -> int:
    return sum(is_present for _, is_present in checks)


def by_source(operations: dict[str, Operation], models: Models, routes: set[str], sources: list[str]) -> Checks:
    files = [server.names(text) for text in sources]
    for route, operation in operations.items():
        yield f"route {route}", route in routes
        if route in routes:
            yield from max(
                ([(f"query {route}?{q}", q in file) for q in operation.query] for file in files), key=matches
            )
            yield from by_file("request", operation.request, models, files)
            yield from by_file("response", operation.response, models, files)


def daytona_api(root: Path, package: Path) -> Checks:
    document = json.loads((root / "node/dashboard/openapi.json").read_text())
    served = {clients.route(method, path): item[method] for path, item in document["paths"].items() for method in item}
    models, unsupported = clients.pydantic_models(package), server.unsupported_paths(root)
    for route, operation in clients.generated_operations(package).items():
        yield f"route {route}", route in served or bool(unsupported.fullmatch(route.partition(" ")[2]))
        if not (ours := served.get(route)):
            continue
        parameters = {parameter["name"] for parameter in ours.get("parameters", [])}
        yield from ((f"query {route}?{name}", name in parameters) for name in operation.query)
        bodies = [("response", operation.response, body) for code, body in ours["responses"].items() if code[0] == "2"]
        for kind, types, body in [("request", operation.request, ours.get("requestBody", {})), *bodies]:
            schema = body.get("content", {}).get("application/json", {}).get("schema", {})
            yield from by_schema(kind, types, models, schema, document)


def toolbox_sources(root: Path) -> list[str]:
    features = ("desktop", "docker", "exec", "files", "git", "http", "lsp", "server")
    return server.sources(root, "daemon/src/*.rs", *(f"daemon/src/{name}/**/*.rs" for name in features))


def daytona_toolbox(root: Path, package: Path) -> Checks:
    routes = server.axum_routes(server.sources(root, "daemon/src/server/v1.rs", "daemon/src/desktop/routes.rs"))
    models = clients.pydantic_models(package)
    return by_source(clients.generated_operations(package), models, routes, toolbox_sources(root))


def daytona_2(root: Path, package: Path, counterparts: dict[str, str]) -> Checks:
    """SDK 2 does not link its models to routes. It sends those named `…Request`, and parses those that it imports."""
    api, toolbox = server.sources(root, "node/rest/src/v2/*.rs"), toolbox_sources(root)
    routes, unsupported = server.utoipa_routes(api) | server.axum_routes(toolbox), server.unsupported_paths(root)
    code = clients.texts(package, "*.py")
    for route in {route for text in code for route in clients.handwritten_routes(text)}:
        yield f"route {route}", route in routes or bool(unsupported.fullmatch("/v2" + route.partition(" ")[2]))

    def roots(part: str, models: Models) -> dict[str, list[str]]:
        imports = re.findall(rf"_gen\.{part}[\w.]* import (\([^)]*\)|.*)", "\n".join(code))
        sent = [name for name in models if name.endswith(("Request", "Query"))]
        parsed = [name for name in clients.words(" ".join(imports)) if name in models and name not in sent]
        return {"request": sent, "response": parsed}

    models, structs = clients.pydantic_models(package / "_gen/api"), server.structs("\n".join(api)) | {"": set()}
    for kind, pending in roots("api", models).items():
        for model in pending:
            ours = structs.get(counterparts.get(model, model.removesuffix("Request")))
            yield f"model {model}", ours is not None
            if ours is not None:
                yield from fields(kind, model, models, ours)
                nested = {inner for name in ours & models[model].keys() for inner in models[model][name].types}
                pending += (nested & models.keys()).difference(pending)
    models, files = clients.pydantic_models(package / "_gen/toolbox"), [server.names(text) for text in toolbox]
    for kind, names in roots("toolbox", models).items():
        yield from by_file(kind, names, models, files)


def e2b_api(root: Path, package: Path) -> Checks:
    sources = server.sources(root, "node/e2b/src/**/*.rs")
    for client in (package / "api/client", package / "volume/client"):
        operations, models = clients.attrs_operations(client), clients.attrs_models(client)
        yield from by_source(operations, models, server.axum_routes(sources), sources)


def e2b_daemon(root: Path, package: Path) -> Checks:
    for text in clients.texts(package, "*/*_connect.py"):
        for method, service in re.findall(r'name="(\w+)",\s+service_name="(\w+)\.', text):
            routes = server.axum_routes(server.sources(root, f"daemon/src/e2b/{service}.rs"))
            yield f"route {service}/{method}", f"POST /{method}" in routes
    models = {
        model: {server.camel_case(name): field for name, field in members.items()}
        for model, members in clients.protobuf_requests(package).items()
    }
    files = [server.names(text) for text in server.sources(root, "daemon/src/e2b/**/*.rs")]
    yield from by_file("request", models, models, files)
