"""Points certifi at the sandbox's CA bundle, in every Python environment.

certifi ships its own bundle and reads no environment variable. The daemon adds this file's directory to PYTHONPATH
in sandboxes that have secrets. Types are in comments, because Python 2 imports this file too.
"""

import os
import sys

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any  # noqa: F401


class CertifiFinder:
    """An import hook that patches certifi after its own loader has run."""

    def find_spec(self, name, path=None, target=None):
        # type: (str, Any, Any) -> Any
        if name != "certifi":
            return None
        from importlib.machinery import PathFinder, SourceFileLoader

        class Loader(SourceFileLoader):
            def exec_module(self, module):
                # type: (Any) -> None
                super().exec_module(module)
                patch(module)

        spec = PathFinder.find_spec(name, path)
        if spec is None or not isinstance(spec.loader, SourceFileLoader):
            return None
        spec.loader = Loader(name, spec.loader.path)
        return spec


def patch(certifi):
    # type: (Any) -> None
    bundle = os.environ.get("SSL_CERT_FILE", "")

    def contents():
        # type: () -> str
        with open(bundle, encoding="ascii", errors="ignore") as file:
            return file.read()

    if os.path.isfile(bundle):
        certifi.where = lambda: bundle
        certifi.contents = contents


def import_shadowed_module():
    # type: () -> None
    """Imports the environment's own sitecustomize, if it has one."""
    sys.path[:] = [entry for entry in sys.path if entry != os.path.dirname(__file__)]
    this = sys.modules.pop(__name__)
    try:
        __import__(__name__)
    except ImportError as error:
        if getattr(error, "name", __name__) != __name__:
            raise
    finally:
        sys.modules.setdefault(__name__, this)


if sys.version_info.major > 2:  # noqa: UP036
    sys.meta_path.insert(0, CertifiFinder())
    # A .pth file may have imported certifi already.
    if "certifi" in sys.modules:
        patch(sys.modules["certifi"])
import_shadowed_module()
