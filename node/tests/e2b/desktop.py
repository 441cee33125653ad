"""Uses the template `desktop` with E2B's desktop SDK."""

import io
import subprocess
import time
import unittest
from pathlib import Path
from urllib.error import HTTPError
from urllib.request import urlopen

import e2b
from e2b_desktop import Sandbox
from PIL import Image


class Desktop(unittest.TestCase):
    def wait_for(self, condition):
        deadline = time.monotonic() + 120
        while not condition():
            self.assertLess(time.monotonic(), deadline)
            time.sleep(0.2)

    def test_click_type_screenshot_and_stream(self):
        with Sandbox.create(resolution=(800, 600), timeout=900) as desktop:
            self.assertEqual(desktop.get_screen_size(), (800, 600))
            desktop.commands.run("xfce4-terminal --maximize", background=True, timeout=0).disconnect()
            # Even with --sync, the search exits if one of the starting desktop's windows closes while it runs.
            search = "xdotool search --onlyvisible --class xfce4-terminal || true"
            self.wait_for(lambda: desktop.commands.run(search).stdout)
            desktop.left_click(300, 200)
            self.assertEqual(desktop.get_cursor_position(), (300, 200))
            desktop.write("touch /tmp/typed")
            desktop.press("enter")
            self.wait_for(lambda: desktop.files.exists("/tmp/typed"))
            self.assertEqual(Image.open(io.BytesIO(desktop.screenshot())).size, (800, 600))

            desktop.stream.start(require_auth=True)
            url = desktop.stream.get_url(auth_key=desktop.stream.get_auth_key())
            subprocess.run(["node", Path(__file__).with_name("desktop.mjs"), url], check=True)
            desktop.stream.stop()
            # With this program, the daemon could serve a desktop without a password on the public port.
            self.assertEqual(desktop.commands.run("command -v websockify || true").stdout, "")

    def test_stream_is_private_without_public_traffic(self):
        with e2b.Sandbox.create("desktop", network={"allow_public_traffic": False}) as sandbox:
            host = sandbox.get_host(6080)
            with open("hosts", "a") as hosts:
                print("127.0.0.1", host.split(":")[0], file=hosts)
            with self.assertRaises(HTTPError) as refused:
                urlopen(f"https://{host}/vnc.html")
            self.assertIn(refused.exception.code, (401, 403))


unittest.main(argv=["desktop"], warnings="ignore")
