"""A failing disk is no missing file: code that decides about stored data uses no call that hides I/O errors."""

import ast

import pytest

from . import syntax
from .test_code_rules import CHECKOUT, containing, files

OF_OS_PATH = {"exists", "lexists", "isdir", "isfile", "islink", "ismount"}
OF_PATH = {
    "exists", "is_dir", "is_file", "is_symlink", "is_mount", "is_socket", "is_fifo", "is_block_device",
    "is_char_device",
}  # fmt: skip
SEARCHES = {"glob", "iglob", "rglob"}

HARMLESS = {
    # The kernel's own tables, devices, and the files of the operating system.
    "storage/disk_classes.py": None,
    "storage/disk_users.py": None,
    "storage/drives.py": None,
    "sheepdog_map/launchers.py": None,
    "sheepdog_map/netlink.py": None,
    "sheepdog_map/usage.py": None,
    "sheepdog_cli/devices.py": None,
    "sheepdog_cli/fstab.py": None,
    "sheepdog_cli/late_disks.py": None,
    "sheepdog_cli/service.py": None,
    "setup/host.py": None,
    "setup/service.py": None,
    "cluster/report_parts.py": None,
    "commands/mounting.py": None,
    "vdi/local_endpoint.py": None,
    "sheepdog_csi/node.py": None,
    "sheepdog_proxmox/server.py": None,
    "sheepdog_frontend_nbd/listening.py": None,
    "sheepdog_store_packs/kept_writes.py": {"islink", "access"},  # in shared memory
    # Installed programs and their configuration.
    "sheepdog/plugins.py": None,
    "sheepdog_redundancy_ec/isal.py": None,
    "sheepdog_cli/places.py": None,
    "sheepdog_cli/qemu_wrapper.py": None,
    # A wrong "no" ends in a refusal, or the next call reports the error.
    "encryption/passphrases.py": None,
    "sheepdog_module_schedules/directories.py": None,
    "sheepdog_cli/typed_paths.py": None,
    "cluster/settings.py": None,
    "cluster/settings_file.py": None,
    "dog/store.py": {"isfile"},
    "images/opening.py": None,
    "images/qemu.py": None,
    "images/saving.py": None,
    "images/targets.py": None,
    "node/plugging.py": None,
    "plugin/new.py": None,
    "setup/account.py": None,
    "setup/choices.py": None,
    "setup/directories.py": {"lexists", "isdir", "access"},
    "setup/update.py": None,
    "sheep/arguments.py": {"isdir"},
    "sheep/log.py": None,
    "sheep/mistyped.py": None,
    "sheep/start.py": {"lexists", "is_socket"},
    "upgrade/store.py": {"isdir"},
    "vdi/importing.py": None,
}
"""The files that may use such calls, each with the permitted ones, or with ``None`` for all."""


def hiding_errors(source):
    """The line and the name of each use of a function that answers "no" or "nothing" after an I/O error."""
    for node in ast.walk(syntax.parse(source)):
        match node:
            case ast.Attribute(ast.Attribute(ast.Name("os"), "path"), name) if name in OF_OS_PATH:
                yield node.lineno, name
            case ast.Attribute(ast.Name("os"), "access"):
                yield node.lineno, "access"
            case ast.Attribute(_, name) if name in SEARCHES:
                yield node.lineno, name
            case ast.Call(ast.Attribute(ast.Name("os"), "walk" | "fwalk" as name), _, keywords):
                if not any(keyword.arg == "onerror" for keyword in keywords):
                    yield node.lineno, name
            case ast.Call(ast.Attribute(ast.Name("entry"), _)):
                pass  # the methods of os.DirEntry raise the error
            case ast.Call(ast.Attribute(_, name), []) if name in OF_PATH:
                yield node.lineno, name
            case ast.ImportFrom("os" | "os.path" | "glob", names):
                hidden = OF_OS_PATH | SEARCHES | {"access", "path", "walk", "fwalk"}
                yield from ((node.lineno, one.name) for one in names if one.name in hidden)


def test_a_failing_disk_is_no_missing_file():
    """Code that took an unreadable file for a missing one would replace it, or delete what belongs to it."""
    found = []
    for path in containing(files(".py"), *OF_OS_PATH, *OF_PATH, "glob", "walk", "os.access", "from os"):
        parts = path.relative_to(CHECKOUT).parts
        if "src" not in parts or "testing" in parts or path.name == "testing.py":
            continue
        if (allowed := HARMLESS.get("/".join(parts[-2:]), ())) is not None:
            uses = hiding_errors(path.read_text(encoding="utf-8"))
            found += [f"{'/'.join(parts)}:{line}: {name}" for line, name in uses if name not in allowed]

    assert not found, "use path_exists, may_exist, is_directory, is_file, names_in or files_below"


@pytest.mark.parametrize(
    "source",
    [
        "os.path.exists(a)", "filter(os.path.isdir, a)", "(a / 'b').is_file()", "a.exists(follow_symlinks=False)",
        "os.access(a, 4)", "glob.iglob(a)", "a.rglob('*')", "os.walk(a)", "from os.path import lexists",
    ],
)  # fmt: skip
def test_the_rule_sees_each_form(source):
    """A call counts, and so does a function that is passed on or imported."""
    assert list(hiding_errors(source))
