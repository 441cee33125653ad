"""The commands that gvisor_fleets.py runs in sandboxes and containers. They need no internet access."""

import shlex

PORT = 8000
# Prints its own duration in microseconds.
LAUNCHES = "s=${EPOCHREALTIME/./}; for i in {1..100}; do /bin/true; done; echo $((${EPOCHREALTIME/./} - s))"

SERVER = rf"""
import select, socket
listener, poll, clients = socket.create_server(("0.0.0.0", {PORT}), backlog=1024), select.epoll(), dict()
poll.register(listener, select.EPOLLIN)
while True:
    for fd, _ in poll.poll():
        if fd == listener.fileno():
            client = listener.accept()[0]
            clients[client.fileno()] = client
            poll.register(client, select.EPOLLIN)
            continue
        try:
            if clients[fd].recv(16384):
                clients[fd].send(b"HTTP/1.1 200 OK\r\nContent-Length: 128\r\n\r\n" + b"x" * 128)
                continue
        except OSError:
            pass
        clients.pop(fd).close()
"""
SERVE = f"""python3 -c {shlex.quote(SERVER)} </dev/null >/dev/null 2>&1 &
for i in {{1..600}}; do (: </dev/tcp/127.0.0.1/{PORT}) 2>/dev/null && exit; sleep 0.1; done; exit 1"""

# The dependency is the snapshot's npm with its bundled packages.
NODE_PROJECT = """set -e; cd "$(mktemp -d)"; mkdir src test; echo '{"private": true}' >package.json
tar -czf dependency.tgz -C /usr/local/lib/node_modules npm
npm install --offline --no-audit --no-fund --ignore-scripts ./dependency.tgz
for i in {1..10}; do
  echo "export const add = (n: number): number => n + $i" >src/m$i.ts
  echo "require('assert').equal(require('../out/m$i').add(0), $i)" >test/m$i.js
done
tsc --outDir out src/*.ts
node --test"""

# Creating the environment installs pip.
PYTHON_PROJECT = """set -e; cd "$(mktemp -d)"; python3 -m venv env
for i in {1..10}; do
  echo "int add(int n) { return n + $i; }" >m$i.c
  gcc -O2 -shared -fPIC -o m$i.so m$i.c
  echo "import ctypes, unittest
class Add(unittest.TestCase):
    def test_add(self): self.assertEqual(ctypes.CDLL('./m$i.so').add(0), $i)" >test_m$i.py
done
env/bin/python -m unittest"""

PROJECTS = {
    "install, build and test a Node.js project": NODE_PROJECT,
    "install, build and test a Python project": PYTHON_PROJECT,
}
