"""Builds templates with E2B's Python SDK, in a cluster that has no snapshot for the template base."""

import sys
import time
import traceback
import unittest
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import e2b
from e2b import Sandbox, Template

REMOVE_TOOLS = "rm -f /usr/bin/{sudo,ss,pgrep,curl}"
PLAIN_DOCKERFILE = f"FROM atoll-base\nRUN {REMOVE_TOOLS}\nENV APP=/app\nWORKDIR $APP\nUSER worker"


def new():
    return Template(file_context_path=".")


def output(sandbox, command, **options):
    return sandbox.commands.run(command, **options).stdout.strip()


def run_in(template, command):
    with Sandbox.create(template) as sandbox:
        return output(sandbox, command)


def tags_of(template):
    return {tag.tag: tag.build_id for tag in Template.get_tags(template)}


class Templates(unittest.TestCase):
    def test_base_is_made_on_first_use(self):
        self.assertTrue(Template.exists("base"))
        with ThreadPoolExecutor() as pool:
            sandboxes = list(pool.map(lambda _: Sandbox.create(), range(3)))
        for sandbox in sandboxes:
            with sandbox:
                self.assertEqual(sandbox.get_info().template_id, "base")
                check = "touch /code/a /usr/local/bin/a && echo $USER $PWD $(sudo whoami) $(npm prefix -g)"
                self.assertEqual(output(sandbox, check), "user /home/user root /usr/local")
                self.assertNotIn("daytona", output(sandbox, "echo $PATH"))
        with self.assertRaisesRegex(e2b.SandboxException, "atoll snapshot add e2b-interpreter"):
            Sandbox.create("code-interpreter-v1")

    def test_tags(self):
        first = Template.build(new().from_base_image().set_envs({"V": "1"}), "app:v1", tags=["stable"])
        self.assertEqual([Template.exists(name) for name in ("app", "app:stable", "app:v2")], [True, True, False])
        second = Template.build(new().from_template("app:stable").set_envs({"V": "${V}2"}), "app:v2")
        self.assertEqual(tags_of("app"), {"v1": first.build_id, "stable": first.build_id, "v2": second.build_id})
        with self.assertRaisesRegex(e2b.SandboxException, "not found"):
            Sandbox.create("app")

        self.assertEqual(Template.assign_tags("app:v2", ["stable", "default"]).build_id, second.build_id)
        self.assertEqual([run_in(name, "echo $V") for name in ("app", "app:stable")], ["12", "12"])
        Template.remove_tags("app", ["v1", "stable"])
        self.assertEqual(tags_of(first.template_id), {"default": second.build_id, "v2": second.build_id})
        self.assertEqual(run_in(f"app:{first.build_id}", "echo $V"), "1")

        self.assertTrue(Template.delete(second.template_id))
        self.assertEqual(tags_of("app"), {"default": second.build_id})
        self.assertTrue(Template.delete("app"))
        self.assertTrue(Template.delete(first.template_id))
        self.assertFalse(Template.exists("app"))
        with self.assertRaisesRegex(e2b.TemplateException, "404"):
            Template.get_tags("app")

    def test_copy_merges_the_files_that_the_sdk_selected(self):
        for path in ("src/a.py", "src/b.txt", "src/lib/c.py", "routes/$id.tsx"):
            Path(path).parent.mkdir(parents=True, exist_ok=True)
            Path(path).write_text(path)
        copies = {
            "src/*.py": "a.py",
            "src/**/*.py": "a.py lib/c.py",
            "src/*": "a.py b.txt lib/c.py",
            "routes": "$id.tsx",
        }
        template = new().from_base_image().copy("routes/$id.tsx", "single")
        for index, source in enumerate(copies):
            template = template.copy(source, f"out{index}")
        Template.build(template, "copies")
        with Sandbox.create("copies") as sandbox:
            self.assertEqual(sandbox.files.read("single"), "routes/$id.tsx")
            for index, (source, expected) in enumerate(copies.items()):
                listing = output(sandbox, f"find out{index} -type f -printf '%P\\n' | sort | xargs")
                self.assertEqual(listing, expected, source)

    def test_plain_image_has_root_and_ready_commands(self):
        probes = [e2b.wait_for_port(8000), e2b.wait_for_process("python3"), e2b.wait_for_url("http://localhost:8000")]
        ready = " && ".join(probe.get_cmd() for probe in probes)
        template = new().from_dockerfile(PLAIN_DOCKERFILE).set_start_cmd("sleep 2; python3 -m http.server", ready)
        Template.build(template, "plain")
        with Sandbox.create("plain") as sandbox:
            self.assertEqual(output(sandbox, "echo >/dev/tcp/127.0.0.1/8000 && echo $USER $PWD"), "worker /app")
            self.assertEqual(output(sandbox, "whoami; command -v sudo ss; ls -d /\\$* || true", user="root"), "root")
            self.assertEqual(sandbox.files.write("/app/a", "written").path, "/app/a")

        locked = new().from_template("plain").remove("/etc/sudoers.d/e2b", user="root")
        Template.build(locked, "locked")
        Template.build(new().from_template("locked").set_workdir("/"), "still-locked")
        with Sandbox.create("still-locked") as sandbox:
            self.assertEqual(output(sandbox, "pwd"), "/")
            self.assertRaisesRegex(Exception, "cannot act as", sandbox.commands.run, "true", user="root")

    def test_cmd_delays_a_create_only_until_it_is_idle(self):
        for cmd, check in [("sleep 3; python3 -m http.server", "echo >/dev/tcp/127.0.0.1/8000"), ('["python3"]', ":")]:
            with self.subTest(cmd):
                Template.build(new().from_dockerfile(f"{PLAIN_DOCKERFILE}\nCMD {cmd}"), "cmd")
                started = time.monotonic()
                with Sandbox.create("cmd") as sandbox:
                    # The SDK's ready command for a CMD is `sleep 20`.
                    self.assertLess(time.monotonic() - started, 20)
                    sandbox.commands.run(check)

    def test_template_from_a_snapshot_has_root_only_if_its_user_had_sudo(self):
        for name, command in [("with-sudo", "true"), ("without-sudo", "sudo rm /etc/sudoers.d/daytona")]:
            with Sandbox.create("atoll-base") as sandbox:
                output(sandbox, command)
                sandbox.create_snapshot(name=name)
            Template.build(new().from_template(name).set_user("worker"), f"{name}:worker")
        with Sandbox.create("with-sudo:worker") as sandbox:
            self.assertEqual(output(sandbox, "whoami", user="root"), "root")
        with Sandbox.create("without-sudo:worker") as sandbox:
            self.assertRaisesRegex(Exception, "cannot act as", sandbox.commands.run, "true", user="root")

    def test_steps_start_command_and_commands_share_an_environment(self):
        show = "echo $(tool) $USER $LOGNAME $HOME $LANG $PATH"
        template = (
            new()
            .from_image("atoll-base")
            .set_envs({"PATH": "/opt/from-env:$PATH"})
            .run_cmd("echo 'PATH=/opt/from-system:$PATH' >/etc/profile.d/system.sh", user="root")
            .run_cmd("mkdir tools && ln -s /usr/bin/whoami tools/tool && echo 'PATH=~/tools:$PATH' >>~/.profile")
            .run_cmd(f"tool && {show} >step")
            .set_start_cmd(f"{show} >start", "tool && test -s start")
        )
        Template.build(template, "environment")
        with Sandbox.create("environment") as sandbox:
            seen = output(sandbox, show)
            self.assertIn(" /home/user/tools:/opt/from-system:/opt/from-env:", seen)
            self.assertEqual([sandbox.files.read(name).strip() for name in ("step", "start")], [seen, seen])

    def test_build_error_cites_the_step(self):
        template = new().from_base_image().make_dir("a")
        template = template.run_cmd("echo because; exit 7", user="root")
        logs = []
        try:
            Template.build(template.make_dir("b"), "failing", on_build_logs=logs.append)
        except e2b.BuildException as error:
            self.assertRegex(
                str(error), r"(?s)^step 2 \(RUN echo because; exit 7 root\) failed with exit code 7\n.*because$"
            )
            self.assertIn("exit 7", traceback.extract_tb(error.__traceback__)[-1].line)
        else:
            self.fail("the build succeeded")
        self.assertIn("[1] RUN mkdir -p a", [entry.message for entry in logs])
        self.assertFalse([entry for entry in logs if "Dockerfile" in entry.message or "/bin/bash" in entry.message])

    def test_failed_ready_command_shows_its_output(self):
        Template.build(new().from_base_image().set_start_cmd("echo starting", "echo no database; exit 3"), "unready")
        with self.assertRaisesRegex(e2b.SandboxException, r"(?s)exited with code 3: no database\n.*starting"):
            Sandbox.create("unready")


unittest.main(argv=[sys.argv[0], *sys.argv[2:]], verbosity=2, warnings="ignore")
