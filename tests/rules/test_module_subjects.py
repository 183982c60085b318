"""Our modules declare their own tables. Core names their subjects only where a node or a client has no module."""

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
    if name.isupper() and value in (*released.tables, *released.side_tables)
}
"""The module of each constant in ``model.settings`` that names one of its subjects."""

# The files of core that name a subject, and the modules concerned. Add nothing here: use ``context.table``.
KEEP_RELEASED_NAMES = {
    "model/modules.py": "hosts moves schedules trash",
    "model/setting_texts.py": "hosts moves schedules trash",  # what the command ``set`` accepts
    "management/schedules.py": "schedules",
    "management/trash.py": "trash",
    "client/backups.py": "schedules",
    "client/filling.py": "schedules",
}
APPLY_ORDERED_CHANGES = {  # every member must get the same rows, whatever its release and its modules
    "daemon/compat/release_1_2/merged_settings.py": "trash",
    "daemon/metadata/rows.py": "trash",
    "daemon/metadata/settings.py": "schedules",
}
ANSWER_WITHOUT_THE_MODULE = {  # scopes, quotas, listings and placement must not depend on which node decides
    "daemon/admin/hosts/class_maps.py": "hosts",
    "daemon/census/service.py": "trash",
    "daemon/management/details.py": "moves",
    "daemon/management/holdings.py": "trash",
    "daemon/management/listing.py": "trash",
    "daemon/management/shares.py": "moves schedules trash",
    "daemon/management/tenant_facts.py": "schedules",
    "daemon/management/tenants.py": "moves schedules trash",
    "daemon/management/terms.py": "schedules trash",
}


def modules_named(source):
    """The modules of which the source imports or uses a subject."""
    if not re.search("|".join(OWNERS), source):
        return set()
    names = set()
    for node in ast.walk(syntax.parse(source)):
        if isinstance(node, ast.ImportFrom) and node.module == settings.__name__:
            names.update(alias.name for alias in node.names)
        elif isinstance(node, ast.Attribute) and ast.unparse(node.value).endswith(("settings", "subjects")):
            names.add(node.attr)
    return {OWNERS[name] for name in names & OWNERS.keys()}


def test_core_names_only_the_listed_subjects():
    """The lists are exact, so a file that stops naming a subject cannot start again."""
    found = {
        path.relative_to(CORE).as_posix(): " ".join(sorted(modules))
        for path in CORE.rglob("*.py")
        if (modules := modules_named(path.read_text(encoding="utf-8")))
    }

    assert found == KEEP_RELEASED_NAMES | APPLY_ORDERED_CHANGES | ANSWER_WITHOUT_THE_MODULE


def test_the_loader_names_no_module():
    """It treats our modules as it treats any other, except for what ``model.modules`` lists."""
    sources = [path.read_text(encoding="utf-8") for path in (CORE / "daemon/modules").glob("*.py")]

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
