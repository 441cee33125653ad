"""Usage: grpc_calls.py CA_FILE TOKEN [ADDRESS HOST]... Calls server.js through private previews with grpcio."""

import queue
import sys
import uuid
from pathlib import Path

import grpc

CA_FILE, TOKEN, *ROUTES = sys.argv[1:]


def failure(call):
    try:
        call()
    except grpc.RpcError as error:
        return error.code().name, error.details()
    raise AssertionError("the call succeeded")


def check(channel):
    metadata = [("x-daytona-preview-token", TOKEN), ("x-id", str(uuid.uuid4()))]
    options = {"metadata": metadata, "timeout": 60}
    unary, streaming = channel.unary_unary("/Test/Echo"), channel.stream_stream("/Test/Echo")

    reply, call = unary.with_call(b"hello", **options)
    received = set(dict(call.trailing_metadata())["x-received"].split(","))
    assert reply == b"hello" and {"grpc-timeout", "te", "x-id"} <= received, (reply, received)

    # Each message is sent only after the previous one has come back.
    messages = queue.Queue()
    replies = streaming(iter(messages.get, None), **options)
    for message in [b"a", b"b", b"c"]:
        messages.put(message)
        assert next(replies) == message
    messages.put(None)
    assert list(replies) == []

    # This exceeds the flow-control windows in both directions.
    bulk = [bytes([number]) * 100_000 for number in range(20)]
    assert list(streaming(iter(bulk), **options)) == bulk

    # Each of these can be a frame of its own.
    assert list(streaming(iter([b"a"] * 900), **options)) == [b"a"] * 900

    status = failure(lambda: channel.unary_unary("/Test/Reject")(bytes(2_000_000), **options))
    assert status == ("RESOURCE_EXHAUSTED", "too large"), status

    endless = channel.unary_stream("/Test/Endless")
    replies = endless(b"", **options)
    assert next(replies) == b"started"
    replies.cancel()
    assert channel.unary_unary("/Test/Outcome")(b"", **options) == b"closed"

    status = failure(lambda: list(endless(b"", metadata=metadata, timeout=0.2)))
    assert status[0] == "DEADLINE_EXCEEDED", status

    assert "x-daytona-preview-token" not in received
    status = failure(lambda: unary(b"", timeout=60))
    assert status == ("UNAUTHENTICATED", "a valid credential is required"), status


credentials = grpc.ssl_channel_credentials(Path(CA_FILE).read_bytes())
for address, host in zip(ROUTES[::2], ROUTES[1::2], strict=True):
    print(address, host, file=sys.stderr)
    settings = [("grpc.ssl_target_name_override", host), ("grpc.enable_http_proxy", 0)]
    with grpc.secure_channel(address, credentials, settings) as channel:
        check(channel)
