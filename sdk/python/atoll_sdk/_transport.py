"""Sends the requests of the generated clients."""

import os
import re
import ssl
import warnings
from collections.abc import Mapping
from typing import Any, Protocol, TypeVar
from urllib.parse import quote

import httpx
from pydantic import TypeAdapter
from pydantic_core import to_jsonable_python

DEFAULT_TIMEOUT_S = 300.0

T = TypeVar("T")
Fields = Mapping[str, object] | None


class HasId(Protocol):
    @property
    def id(self) -> str: ...


Reference = str | HasId
"""An ID, a name, or an object with an ID, such as a checkpoint or the Daytona SDK's sandbox."""


class AtollError(Exception):
    """An error response. `code` is machine-readable, such as `NOT_FOUND`, and absent if a proxy sent the response."""

    def __init__(self, message: str, status_code: int, code: str | None) -> None:
        super().__init__(message, status_code, code)
        self.message = message
        self.status_code = status_code
        self.code = code

    def __str__(self) -> str:
        return self.message


class SyncTransport:
    def __init__(
        self, *, api_url: str | None = None, api_key: str | None = None, timeout: float = DEFAULT_TIMEOUT_S
    ) -> None:
        """The URL and key default to `DAYTONA_API_URL` and `DAYTONA_API_KEY`. The timeout is in seconds."""
        self._http = httpx.Client(timeout=timeout, **_client_options(api_url, api_key))

    def close(self) -> None:
        self._http.close()

    def __enter__(self: T) -> T:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _call(self, result: type[T], method: str, path: str, query: Fields = None, body: Fields = None) -> T:
        return _decode(result, self._http.request(method, path, params=_encode(query), json=_encode(body)))


class AsyncTransport:
    def __init__(
        self, *, api_url: str | None = None, api_key: str | None = None, timeout: float = DEFAULT_TIMEOUT_S
    ) -> None:
        """The URL and key default to `DAYTONA_API_URL` and `DAYTONA_API_KEY`. The timeout is in seconds."""
        self._http = httpx.AsyncClient(timeout=timeout, **_client_options(api_url, api_key))

    async def close(self) -> None:
        await self._http.aclose()

    async def __aenter__(self: T) -> T:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def _call(self, result: type[T], method: str, path: str, query: Fields = None, body: Fields = None) -> T:
        return _decode(result, await self._http.request(method, path, params=_encode(query), json=_encode(body)))


def segment(reference: Reference) -> str:
    """Encodes a reference as one segment of a URL path."""
    text = reference if isinstance(reference, str) else reference.id
    # These would address the parent resource: deleting the checkpoint ".." would delete the sandbox.
    if text in ("", ".", ".."):
        raise ValueError(f"{text!r} is not an ID or a name")
    return quote(text, safe="")


def _client_options(api_url: str | None, api_key: str | None) -> dict[str, Any]:
    api_url = api_url or os.environ.get("DAYTONA_API_URL")
    api_key = api_key or os.environ.get("DAYTONA_API_KEY")
    if not api_url or not api_key:
        raise ValueError("set DAYTONA_API_URL and DAYTONA_API_KEY, or pass api_url and api_key")
    ca_cert = os.environ.get("ATOLL_CA_CERT")
    verify = ssl.create_default_context(cafile=ca_cert) if ca_cert else True
    return {"base_url": api_url, "headers": {"Authorization": f"Bearer {api_key}"}, "verify": verify}


def _encode(fields: Fields) -> Any:
    if fields is None:
        return None
    present = {name: value for name, value in fields.items() if value is not None}
    return to_jsonable_python(present, by_alias=True, exclude_none=True)


def _decode(result: type[T], response: httpx.Response) -> T:
    for text in re.findall(r'299 - "((?:[^"\\]|\\.)*)"', response.headers.get("warning", "")):
        # The level skips the transport and the generated method.
        warnings.warn(re.sub(r"\\(.)", r"\1", text), stacklevel=4)
    if response.is_success:
        return TypeAdapter(result).validate_json(response.content or b"null")
    try:
        error = response.json()
        message, code = error["message"], error.get("code")
    except (ValueError, KeyError, TypeError):
        message, code = f"{response.url} returned {response.status_code} {response.reason_phrase}", None
    raise AtollError(message, response.status_code, code)
