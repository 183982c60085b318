"""Our modules declare their own tables. Core names their subjects only for the reasons that are listed here."""

import ast
import re
from pathlib import Path

import pytest

from sheepdog.model import settings
from sheepdog.model.modules import RELEASED

from . import syntax

ROOT = Path(__file__).parents[2]
CORE = ROOT / "core/src/sheepdog"

OWNERS = {
    name: module
    for name, value in vars(settings).items()
    for module, released in RELEASED.items()
    if name.isupper() and value in released.subjects
}
"""The module of each constant in ``model.settings`` that names one of its subjects."""

# The files of core that name a subject, and the modules concerned. Add nothing here: extend ``ModuleContext``.
KEEP_RELEASED_NAMES = {
    "model/settings.py": "hosts moves schedules trash",  # it is ``sheepdog.modules.subjects``
    "model/modules.py": "hosts moves schedules trash",  # the stored names, which a node without the module protects
    "model/setting_texts.py": "schedules",  # clients send schedules with the command ``set``
    "management/schedules.py": "schedules",  # the management API reads and writes these rows
    "management/trash.py": "trash",  # the management API reads these rows
    "client/backups.py": "schedules",  # the client library leaves a schedule out of a copy
    "client/filling.py": "schedules",  # the client library gives a restored volume its schedule
}
CONVERT_OLD_FILES = {
    "daemon/edges/migrations/settings_files.py": "trash",  # the file ``settings`` has the kept settings in a table
}
# Each member computes these rows itself when it applies a broadcast, and release 1.5 does so without a module. If the
# rules were in a module, a member that lacks it would store other rows, and could bring them back after an outage.
APPLY_BROADCASTS = {
    "daemon/control/metadata/rows.py": "trash",  # the settings of a volume in the trash outlast its name
    "daemon/control/metadata/settings.py": "schedules",  # a schedule by pattern does not follow a namesake
}

# What the daemon imports from the modules' formats in ``model``.
FORMATS = {f"sheepdog.model.{name}" for name in ("trash", "schedule", "reshaping")}
IMPORT_FORMATS = {
    # Every node refuses the names and tags that a release has reserved.
    "control/catalog/commands.py": "check_not_reserved",
    "control/management/creation.py": "check_not_reserved",
    "control/management/holdings.py": "time_of",
    # The released ``Catalog.orders`` takes a schedule.
    "control_plane.py": "Schedule",
    "control/management/terms.py": "Schedule",
    # Every member stages shards for ``Placement.recode``, also one without the module.
    "control/management/scheme_switch.py": "Pass replicas_between",
    "repair/recovery/transfer/staging.py": "Pass",
    # See above.
    "control/metadata/settings.py": "is_selector",
}


def modules_named(source):
    """The modules of which the source defines, imports or uses a subject."""
    if not re.search("|".join(OWNERS), source):
        return set()
    names = set()
    for node in ast.walk(syntax.parse(source)):
        if isinstance(node, ast.ImportFrom) and node.module == settings.__name__:
            names.update(alias.name for alias in node.names)
        elif isinstance(node, ast.Attribute) and ast.unparse(node.value).endswith(("settings", "subjects")):
            names.add(node.attr)
        elif isinstance(node, ast.Assign) and isinstance(node.value, ast.Constant):
            names.update(
                name for name in map(ast.unparse, node.targets) if vars(settings).get(name) == node.value.value
            )
    return {OWNERS[name] for name in names & OWNERS.keys()}


def test_core_names_only_the_listed_subjects():
    """The lists are exact, so a file that stops naming a subject cannot start again."""
    found = {
        path.relative_to(CORE).as_posix(): " ".join(sorted(modules))
        for path in CORE.rglob("*.py")
        if (modules := modules_named(path.read_text(encoding="utf-8")))
    }

    assert found == KEEP_RELEASED_NAMES | CONVERT_OLD_FILES | APPLY_BROADCASTS


def formats_imported(source):
    """The names that the source imports from ``FORMATS``, or these modules themselves."""
    if not re.search("trash|schedule|reshaping", source):
        return []
    imports = (node for node in ast.walk(syntax.parse(source)) if isinstance(node, ast.ImportFrom))
    return [one.name for node in imports for one in node.names if FORMATS & {node.module, f"{node.module}.{one.name}"}]


def test_the_daemon_imports_only_the_listed_formats():
    """A file can depend on a module's records without naming their subject."""
    found = {
        path.relative_to(CORE / "daemon").as_posix(): " ".join(sorted(names))
        for path in (CORE / "daemon").rglob("*.py")
        if (names := formats_imported(path.read_text(encoding="utf-8")))
    }

    assert found == IMPORT_FORMATS


def test_the_loader_names_no_module():
    """It treats our modules as it treats any other, except for what ``model.modules`` lists."""
    sources = [path.read_text(encoding="utf-8") for path in (CORE / "daemon/control/modules").glob("*.py")]

    assert sources
    assert [module for module in RELEASED for source in sources if f'"{module}"' in source] == []


@pytest.mark.parametrize("module", RELEASED)
def test_our_modules_use_their_tables(module):
    """None reads or changes its own rows by their subject."""
    paths = (ROOT / f"plugins/module_{module}/src").rglob("*.py")
    source = "".join(path.read_text(encoding="utf-8") for path in paths)
    own = "|".join(name for name, owner in OWNERS.items() if owner == module)

    assert "context.table(" in source
    assert re.findall(rf"(?:\.of|\.text|\.follow|Change)\(\s*subjects\.(?:{own})\b", source) == []
