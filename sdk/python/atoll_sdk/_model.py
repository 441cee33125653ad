"""The base class of the generated models."""

from pydantic import BaseModel, ConfigDict
from pydantic.alias_generators import to_camel


def _wire_name(name: str) -> str:
    # A trailing underscore escapes a keyword, such as `from`.
    return to_camel(name.removesuffix("_"))


class Model(BaseModel):
    model_config = ConfigDict(alias_generator=_wire_name, populate_by_name=True)
