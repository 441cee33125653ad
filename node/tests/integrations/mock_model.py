"""A mock model that serves OpenAI's Responses API and Anthropic's Messages API on loopback.

It calls the agent's shell tool with the command in the prompt "Run `COMMAND` and reply…", and then replies with the
last line of the tool's result. Usage: mock_model.py PORT
"""

import json
import re
import sys
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import urlsplit

USAGE = {"input_tokens": 1, "output_tokens": 1, "total_tokens": 2}


def requested_command(conversation):
    escaped = re.search(r"Run `([^`]+)` and reply", json.dumps(conversation))[1]
    return json.loads(f'"{escaped}"')


def last_line(text):
    return text.strip().splitlines()[-1]


def openai_response(request):
    results = [item["output"] for item in request["input"] if item.get("type") == "function_call_output"]
    if results:
        text = {"type": "output_text", "text": last_line(results[-1]), "annotations": []}
        item = {"type": "message", "id": "msg_1", "role": "assistant", "status": "completed", "content": [text]}
    else:
        arguments = json.dumps({"cmd": requested_command(request["input"]), "yield_time_ms": 30_000})
        item = {"type": "function_call", "call_id": "call_1", "name": "exec_command", "arguments": arguments}
    response = {"id": f"resp_{len(results)}", "object": "response", "status": "completed", "output": [item]}
    return response, [
        {"type": "response.output_item.done", "item": item},
        {"type": "response.completed", "response": response},
    ]


def anthropic_message(request):
    blocks = [block for message in request["messages"] for block in message["content"] if isinstance(block, dict)]
    results = [block["content"] for block in blocks if block["type"] == "tool_result"]
    if results:
        block, stop_reason = {"type": "text", "text": ""}, "end_turn"
        delta = {"type": "text_delta", "text": last_line(results[-1])}
    else:
        block, stop_reason = {"type": "tool_use", "id": "toolu_1", "name": "Bash", "input": {}}, "tool_use"
        arguments = json.dumps({"command": requested_command(request["messages"])})
        delta = {"type": "input_json_delta", "partial_json": arguments}
    message = {"id": f"msg_{len(results)}", "type": "message", "role": "assistant", "model": request["model"]}
    message |= {"content": [], "usage": USAGE}
    return message, [
        {"type": "message_start", "message": message},
        {"type": "content_block_start", "index": 0, "content_block": block},
        {"type": "content_block_delta", "index": 0, "delta": delta},
        {"type": "content_block_stop", "index": 0},
        {"type": "message_delta", "delta": {"stop_reason": stop_reason}, "usage": USAGE},
        {"type": "message_stop"},
    ]


ROUTES = {"/v1/responses": openai_response, "/v1/messages": anthropic_message}


class Handler(BaseHTTPRequestHandler):
    def do_POST(self):
        route = ROUTES.get(urlsplit(self.path).path)
        if route is None:
            return self.send_error(404)
        request = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        response, events = route(request)
        if request.get("stream"):
            self.reply("text/event-stream", "".join(f"event: {e['type']}\ndata: {json.dumps(e)}\n\n" for e in events))
        else:
            self.reply("application/json", json.dumps(response))

    def reply(self, content_type, body):
        self.send_response(200)
        self.send_header("Content-Type", content_type)
        self.end_headers()
        self.wfile.write(body.encode())


def listen(port):
    return ThreadingHTTPServer(("127.0.0.1", port), Handler)


if __name__ == "__main__":
    listen(int(sys.argv[1])).serve_forever()
