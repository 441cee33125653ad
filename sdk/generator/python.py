"""Writes the Python package's models and clients."""

import keyword
import re
import subprocess
from dataclasses import replace
from textwrap import fill, indent

from .api import NOTICE, Api, Field, Model, Operation, Syntax

MODEL_SYNTAX = Syntax(
    scalars={
        "string": "str",
        "integer": "int",
        "number": "float",
        "boolean": "bool",
        "null": "None",
        "date-time": "datetime",
    },
    array="list[{}]",
    map="dict[str, {}]",
    # A newer server may send more values.
    enum="Literal[{}] | str",
    enum_separator=", ",
    model="{}",
)
CLIENT_SYNTAX = replace(MODEL_SYNTAX, enum="Literal[{}]", model="models.{}")
INDENT = "    "
TEXT_WIDTH = 100


def models(api: Api) -> str:
    imports = "from datetime import datetime\nfrom typing import Literal\n\nfrom ._model import Model\n"
    return module([imports, *(model_class(api, model) for model in api.models.values())])


def clients(api: Api) -> str:
    return module(
        [
            "from typing import Literal\n\nfrom . import models",
            "from ._transport import AsyncTransport, Reference, SyncTransport, segment",
            "class Atoll(SyncTransport):",
            indent(docstring("A client for the operations that Atoll adds to the Daytona API."), INDENT),
            *(indent(method(api, operation, is_async=False), INDENT) for operation in api.operations),
            "class AsyncAtoll(AsyncTransport):",
            indent(docstring("The asyncio version of `Atoll`."), INDENT),
            *(indent(method(api, operation, is_async=True), INDENT) for operation in api.operations),
        ]
    )


def model_class(api: Api, model: Model) -> str:
    lines = [docstring(model.description)]
    for field in model.fields:
        lines += [declaration(api, field, MODEL_SYNTAX), docstring(field.description)]
    return f"class {model.name}(Model):\n" + indent("\n".join(filter(None, lines)), INDENT)


def method(api: Api, operation: Operation, is_async: bool) -> str:
    options = operation.query + (operation.body or [])
    parameters = ["self", *(f"{argument}: Reference" for argument in operation.arguments)]
    if options:
        parameters += ["*", *(declaration(api, option, CLIENT_SYNTAX) for option in options)]
    response = api.type_of(operation.response, CLIENT_SYNTAX) if operation.response else None

    path = re.sub(r"\{(\w+)\}", r"{segment(\1)}", operation.path)
    arguments = [response or "type(None)", repr(operation.method), f"f{path!r}" if operation.arguments else repr(path)]
    if operation.query:
        arguments.append(f"query={dictionary(operation.query)}")
    if operation.body is not None:
        arguments.append(f"body={dictionary(operation.body)}")

    define, call = ("async def", "await self._call") if is_async else ("def", "self._call")
    notes = [f":param {identifier(option.name)}: {option.description}" for option in options if option.description]
    body = f"{docstring(operation.description, *notes)}\nreturn {call}({', '.join(arguments)})"
    return f"{define} {identifier(operation.name)}({', '.join(parameters)}) -> {response}:\n{indent(body, INDENT)}"


def declaration(api: Api, field: Field, syntax: Syntax) -> str:
    annotated = f"{identifier(field.name)}: {api.type_of(field.schema, syntax)}"
    return annotated if field.required else f"{annotated.removesuffix(' | None')} | None = None"


def dictionary(fields: list[Field]) -> str:
    return "{" + ", ".join(f"{field.name!r}: {identifier(field.name)}" for field in fields) + "}"


def identifier(name: str) -> str:
    snake_case = re.sub("[A-Z]", lambda letter: "_" + letter[0].lower(), name)
    return snake_case + "_" if keyword.iskeyword(snake_case) else snake_case


def docstring(summary: str, *notes: str) -> str:
    lines = [fill(summary, TEXT_WIDTH), "", *(fill(note, TEXT_WIDTH, subsequent_indent=INDENT) for note in notes)]
    text = "\n".join(lines).strip().replace("\\", "\\\\").replace('"', '\\"')
    end = "\n" if "\n" in text else ""
    return f'"""{text}{end}"""' if text else ""


def module(parts: list[str]) -> str:
    source = "\n".join([f"# {NOTICE}\n", *parts])
    return subprocess.check_output(["ruff", "format", "--no-cache", "-"], input=source, text=True)
