"""Describes an OCI image as lines of text: its configuration, and its files without their timestamps."""

import hashlib
import io
import json
import posixpath
import re
import tarfile

import context

TEXT_BYTES_MAX = 600
# RUN leaves these mount points and empty directories in the image.
RUNTIME_PATHS = re.compile(r"/(proc|sys)/.*|/run|/tmp/\.X11-unix")


def describe(manifest, read_blob):
    """Returns a line for each setting and each path, by that setting or path."""
    document = json.loads(read_blob(manifest["config"]["digest"]))
    settings = document["config"] | {"Author": document.get("author")}
    # Only Windows reads ArgsEscaped.
    settings.pop("ArgsEscaped", None)
    settings["WorkingDir"] = settings.get("WorkingDir", "").rstrip("/")
    lines = {f"Env {pair.partition('=')[0]}": f"Env {pair}" for pair in settings.pop("Env", None) or []}
    for name, value in sorted(settings.items()):
        if value:
            lines[name] = f"{name} {json.dumps(value, sort_keys=True, ensure_ascii=False)}"
    files = {}
    for layer in manifest["layers"]:
        apply_layer(files, read_blob(layer["digest"]))
    first_paths = {}
    for path, (info, content) in sorted(files.items()):
        first = first_paths.setdefault(id(info), path)
        detail = f"is a hard link to {first}" if first != path else f"{info.mode:o} {info.uid}:{info.gid} {content}"
        lines[path] = f"{path} {detail}"
    return lines


def apply_layer(files, blob):
    def remove_below(directory):
        for path in [path for path in files if path.startswith(directory + "/")]:
            del files[path]

    with tarfile.open(fileobj=io.BytesIO(blob)) as archive:
        members = [(posixpath.normpath("/" + info.name), info) for info in archive]
        for path, _ in members:
            directory, name = posixpath.split(path)
            if name == ".wh..wh..opq":
                remove_below(directory)
            elif name.startswith(".wh."):
                files.pop(posixpath.join(directory, name[4:]), None)
                remove_below(posixpath.join(directory, name[4:]))
        for path, info in members:
            if path == "/" or "/.wh." in path or RUNTIME_PATHS.fullmatch(path):
                continue
            if not info.isdir():
                remove_below(path)
            if info.islnk():
                files[path] = files[posixpath.normpath("/" + info.linkname)]
            else:
                files[path] = info, content_of(archive, info)


def content_of(archive, info):
    if not info.isfile():
        return "directory" if info.isdir() else f"-> {info.linkname}" if info.issym() else "special file"
    data = archive.extractfile(info).read()
    if name := next((name for name, known in context.binary_files().items() if known == data), None):
        return f"same as {name}"
    if data.startswith(b"\x7fELF"):
        return "program"
    return ascii(data.decode("latin-1")) if len(data) <= TEXT_BYTES_MAX else hashlib.sha256(data).hexdigest()


def answer(lines, base):
    """Returns what differs from the base image."""
    changed = [line for key, line in lines.items() if base.get(key) != line]
    removed = [f"{key} is removed" for key in base if key not in lines]
    return "".join(f"{line}\n" for line in changed + removed) or "no changes\n"
