"""Secrets by an unmodified Python SDK. See clients.py."""

from daytona import CreateSandboxFromSnapshotParams, CreateSecretParams, UpdateSecretParams

from clients import NAME, deleted, far, finish, refused, said, three, two, until

made = far.secret.create(CreateSecretParams(name=NAME, value="hush", hosts=["api.example.org"], description="for tests"))
assert made.placeholder.startswith("dtn_secret_") and made.hosts == ["api.example.org"], made
assert two.secret.get(made.id) == made
assert "already exists" in refused(three.secret.create, CreateSecretParams(name=NAME, value="hush"))
other = two.secret.create(CreateSecretParams(name=f"{NAME}-other", value="hush"))
assert far.secret.get(other.id) == other
page = far.secret.list(limit=1, name=NAME, sort="name", order="asc")
assert ([secret.id for secret in page.items], page.total) == ([made.id], 2), page
page = far.secret.list(limit=1, name=NAME, sort="name", order="asc", cursor=page.next_cursor)
assert ([secret.id for secret in page.items], page.next_cursor) == ([other.id], None), page
sandbox = far.create(CreateSandboxFromSnapshotParams(secrets={"KEY": NAME}))
assert said(sandbox, "echo $KEY") == made.placeholder
sandbox.update_secrets({"OTHER": other.name})
until(lambda: said(sandbox, "echo $KEY $OTHER"), other.placeholder)
deleted(sandbox)
changed = far.secret.update(made.id, UpdateSecretParams(hosts=["*.example.org"]))
assert (changed.hosts, changed.description) == (["*.example.org"], "for tests"), changed
assert three.secret.get(made.id) == changed
far.secret.delete(made.id)
far.secret.delete(other.id)
assert three.secret.list(name=NAME).items == []
finish()
