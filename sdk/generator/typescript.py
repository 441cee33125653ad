"""Writes the TypeScript package's models and client."""

import re
from dataclasses import replace
from textwrap import indent, wrap

from .api import NOTICE, Api, Field, Operation, Syntax

MODEL_SYNTAX = Syntax(
    scalars={
        "string": "string",
        "integer": "number",
        "number": "number",
        "boolean": "boolean",
        "null": "null",
        "date-time": "string",
    },
    array="Array<{}>",
    map="Record<string, {}>",
    enum="{}",
    enum_separator=" | ",
    model="{}",
)
CLIENT_SYNTAX = replace(MODEL_SYNTAX, model="models.{}")
INDENT = "  "
TEXT_WIDTH = 110


def models(api: Api) -> str:
    interfaces = [
        f"{comment(model.description)}export interface {model.name} {object_type(api, model.fields, MODEL_SYNTAX)}\n"
        for model in api.models.values()
    ]
    return "\n".join([f"// {NOTICE}\n", *interfaces])


def client(api: Api) -> str:
    methods = "\n".join(method(api, operation) for operation in api.operations)
    return (
        f"// {NOTICE}\n\n"
        "import type * as models from './models.js'\n"
        "import { type Reference, Transport, segment } from './transport.js'\n\n"
        "/** A client for the operations that Atoll adds to the Daytona API. */\n"
        f"export class Atoll extends Transport {{\n{indent(methods, INDENT)}}}\n"
    )


def method(api: Api, operation: Operation) -> str:
    if operation.query and operation.body is not None:
        raise NotImplementedError(f"{operation.name} has both a query and a body")
    parameters = [f"{argument}: Reference" for argument in operation.arguments]
    path = re.sub(r"\{(\w+)\}", r"${segment(\1)}", operation.path)
    arguments = [repr(operation.method), f"`{path}`"]
    if options := operation.query or operation.body:
        default = "" if any(option.required for option in options) else " = {}"
        parameters.append(f"options: {object_type(api, options, CLIENT_SYNTAX)}{default}")
        arguments.append("{ query: options }" if operation.query else "{ body: options }")
    response = api.type_of(operation.response, CLIENT_SYNTAX) if operation.response else "void"
    return (
        f"{comment(operation.description)}async {operation.name}({', '.join(parameters)}): Promise<{response}> {{\n"
        f"{INDENT}return this.call({', '.join(arguments)})\n}}\n"
    )


def object_type(api: Api, fields: list[Field], syntax: Syntax) -> str:
    members = ""
    for field in fields:
        optional = "" if field.required else "?"
        members += f"{comment(field.description)}{field.name}{optional}: {api.type_of(field.schema, syntax)}\n"
    return f"{{\n{indent(members, INDENT)}}}"


def comment(text: str) -> str:
    match wrap(text.replace("*/", "*\\/"), TEXT_WIDTH):
        case []:
            return ""
        case [line]:
            return f"/** {line} */\n"
        case lines:
            return "/**\n" + "".join(f" * {line}\n" for line in lines) + " */\n"
