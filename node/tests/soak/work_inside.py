"""The work in a running sandbox. Each function gets a session whose sandbox was just verified."""

import hashlib
import uuid

import e2b
from clients import CLIENT_TIMEOUT_S
from daytona import SessionExecuteRequest
from daytona.common.pty import PtySize
from errors import Unavailable

PORT = 8000
SERVICE = "web"
UPLOAD = "/var/tmp/upload"


def write_with(session, run_script):
    """Writes a file whose content the script generates, or deletes one."""
    if session.random.random() < 0.2:
        return session.write(None, run_script)
    first = session.random.randrange(10**9)
    last = first + session.random.choice((0, 100, 20_000))
    content = "".join(f"{number}\n" for number in range(first, last + 1)).encode()
    session.write(content, run_script, f"seq {first} {last}")


def daytona_command(session):
    write_with(session, session.execute)


def daytona_session(session):
    process, name = session.daytona.process, str(uuid.uuid4())

    def run_script(script):
        with session.dependent_call("Daytona session command"):
            process.create_session(name)
            result = process.execute_session_command(name, SessionExecuteRequest(command=f"({script})"))
            process.delete_session(name)
        return result.exit_code, result.output or ""

    write_with(session, run_script)


def e2b_command(session):
    commands = session.e2b.commands

    def run_script(script):
        with session.call("E2B command"):
            try:
                result = commands.run(script, timeout=CLIENT_TIMEOUT_S)
            except e2b.CommandExitException as error:
                result = error
        return result.exit_code, result.stdout + result.stderr

    write_with(session, run_script)


def daytona_terminal(session):
    process = session.daytona.process

    def run_script(script):
        screen = bytearray()
        with session.call("Daytona terminal"):
            terminal = process.create_pty_session(str(uuid.uuid4()), pty_size=PtySize(rows=24, cols=80))
            try:
                terminal.send_input(f"seq 2000; {script}; exit\n")
                result = terminal.wait(screen.extend)
            finally:
                terminal.disconnect()
            if result.exit_code is None:
                raise Unavailable(f"the terminal closed without an exit code: {result.error}")
        return result.exit_code, screen.decode(errors="replace")

    write_with(session, run_script)


def e2b_terminal(session):
    pty = session.e2b.pty

    def run_script(script):
        screen = bytearray()
        with session.dependent_call("E2B terminal"):
            terminal = pty.create(e2b.PtySize(rows=24, cols=80), timeout=CLIENT_TIMEOUT_S)
            try:
                pty.resize(terminal.pid, e2b.PtySize(rows=30, cols=100))
                pty.send_stdin(terminal.pid, f"seq 2000; {script}; exit\n".encode())
                result = terminal.wait(on_pty=screen.extend)
            except e2b.CommandExitException as error:
                result = error
            finally:
                terminal.disconnect()
        return result.exit_code, screen.decode(errors="replace")

    write_with(session, run_script)


def flooded_terminal(session):
    """Ends a terminal's program while it has unread input."""
    process = session.daytona.process
    with session.call("Daytona terminal with unread input"):
        terminal = process.create_pty_session(str(uuid.uuid4()))
        try:
            terminal.send_input("stty raw -echo; echo raw$((1 + 1)); exec sleep 1\n")
            screen = bytearray()
            for data in terminal:
                screen += data
                if b"raw2" in screen:
                    for _ in range(4):
                        terminal.send_input(b"x" * 50_000)
                    break
            else:
                # The SDK reports a broken connection only once, so `wait` would block forever.
                raise Unavailable(f"the terminal closed before its program started: {terminal.error}")
            result = terminal.wait()
        finally:
            terminal.disconnect()
        if result.exit_code is None:
            raise Unavailable(f"the terminal closed without an exit code: {result.error}")
    session.expect_result(result.exit_code, 0, "the terminal's exit code")


def ssh(session):
    daytona, content = session.daytona, session.random_bytes()
    with session.call("create SSH access"):
        token = daytona.create_ssh_access().token

    def run_script(script):
        with session.call("ssh"):
            return session.clients.ssh(token, script, content)

    session.write(content, run_script, "cat")
    with session.call("revoke SSH access"):
        daytona.revoke_ssh_access(token)


def daytona_files(session):
    files, content = session.daytona.fs, session.random_bytes()
    with session.dependent_call("Daytona upload and download"):
        files.upload_file(content, f"{UPLOAD}-daytona")
        downloaded = files.download_file(f"{UPLOAD}-daytona")
    session.expect_result(downloaded, content, "the downloaded file")
    session.write(content, session.execute, f"cat {UPLOAD}-daytona")


def e2b_files(session):
    files, content = session.e2b.files, session.random_bytes()
    with session.dependent_call("E2B upload and download"):
        files.write(f"{UPLOAD}-e2b", content)
        downloaded = bytes(files.read(f"{UPLOAD}-e2b", format="bytes"))
    session.expect_result(downloaded, content, "the downloaded file")
    session.write(content, session.execute, f"cat {UPLOAD}-e2b")


def service(session):
    """Declares, restarts or deletes a web server."""
    sandbox, atoll = session.sandbox, session.clients.atoll
    # If a call fails, the service is declared again before it is used.
    had_service, sandbox.has_service = sandbox.has_service, False
    if had_service and session.random.random() < 0.5:
        with session.call("delete a service"):
            return atoll.delete_service(sandbox.id, SERVICE)
    with session.call("declare or restart a service"):
        if had_service:
            atoll.restart_service(sandbox.id, SERVICE)
        else:
            atoll.set_service(sandbox.id, SERVICE, command=f"exec python3 -m http.server {PORT}", cwd="/", port=PORT)
        state = atoll.get_service(sandbox.id, SERVICE, wait=20).state
        if state == "stopped":
            raise Unavailable("the sandbox is not running")
    session.expect_result(state, "ready", "the service's state")
    sandbox.has_service = True


def preview(session):
    """Reads a file from the web server, which must have returned after every start, fork, rollback and failover."""
    sandbox = session.sandbox
    if not sandbox.has_service:
        service(session)
    while not sandbox.model.files:
        daytona_command(session)
    daytona = session.daytona
    name, digest = session.random.choice(sorted(sandbox.model.files.items()))
    with session.dependent_call("preview"):
        content = session.clients.preview(daytona.get_preview_link(PORT), f"{sandbox.directory}/{name}")
    session.expect_result(hashlib.sha256(content).hexdigest(), digest, f"the digest of {name} in a preview")


# How often each kind of work appears in a worker's deck.
WORK = {
    daytona_command: 4,
    daytona_session: 2,
    e2b_command: 4,
    daytona_terminal: 2,
    e2b_terminal: 2,
    flooded_terminal: 1,
    ssh: 2,
    daytona_files: 2,
    e2b_files: 2,
    service: 1,
    preview: 3,
}
