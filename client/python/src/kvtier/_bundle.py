"""Completes an engine's environment when the package has come from the init container, and not from pip.

That container cannot see the engine's image, so it brings the dependencies for every Python version.
They go last on the module path: the engine keeps each package that it has, and gains only those that it lacks.
Importing this module does that. It has no effect on an installation by pip, which has no bundle.
"""

import sys
from pathlib import Path

_BUNDLE = Path(__file__).parents[1] / "kvtier-dependencies"  # see deploy/image/python.sh
_FIX = "build the engine's image with deploy/engine.Dockerfile, and remove the init container"


def _add_missing_dependencies() -> None:
    version = f"{sys.version_info.major}.{sys.version_info.minor}"
    directory = _BUNDLE / version
    if not directory.is_dir():
        raise ImportError(f"kvtier's init container has no packages for Python {version}: {_FIX}")
    sys.path.append(str(directory))
    _check_requirements("kvtier", directory)


def _check_requirements(package: str, bundled: Path) -> None:
    """Raise ImportError if a dependency of a package that we have brought is missing or has the wrong version."""
    from importlib import metadata

    from packaging.requirements import Requirement  # the bundle has it

    for requirement in map(Requirement, metadata.requires(package) or ()):
        if requirement.marker and not requirement.marker.evaluate({"extra": ""}):
            continue

        needs = f"kvtier needs {requirement.name}{requirement.specifier}"
        try:
            found = metadata.distribution(requirement.name)
        except metadata.PackageNotFoundError:
            raise ImportError(f"{needs}, but the engine's image lacks it: {_FIX}") from None
        if not requirement.specifier.contains(found.version, prereleases=True):
            raise ImportError(f"{needs}, but the engine's image has {found.version}: {_FIX}")

        # Conflicts among the image's own packages are not ours to refuse.
        if Path(str(found.locate_file(""))) == bundled:
            _check_requirements(requirement.name, bundled)


if _BUNDLE.is_dir():
    _add_missing_dependencies()
