"""A client for the operations that Atoll adds to the Daytona API."""

from . import models
from ._client import AsyncAtoll, Atoll
from ._transport import AtollError, Reference

__all__ = ["AsyncAtoll", "Atoll", "AtollError", "Reference", "models"]
