"""Reads the commands of the guides, and lists those that the tests of the guides do not run."""

import re
from dataclasses import dataclass
from pathlib import Path

DOCS = Path(__file__).resolve().parents[1] / "docs"
FOR_DEVELOPERS = ("api.md", "performance.md")
GUIDES = [path.name for path in sorted(DOCS.glob("*.md")) if path.name not in FOR_DEVELOPERS]

# Page -> the start of a command, or "" for all -> why the hosts of ``guide_hosts`` cannot run it, and what covers it.
NOT_RUN = {
    "encryption.md": {"cryptsetup open": "needs the device mapper; test_encrypted_volumes.py decrypts such an image"},
    "getting-started.md": dict.fromkeys(
        ("apt-get", "python3 -m venv", "/opt/sheepdog/bin/pip"),
        "needs a package mirror; test_readme_installation.py installs so",
    ),
    "kubernetes.md": {"": "needs Kubernetes; the environment 'kubernetes' checks the chart with an API server"},
    "libvirt.md": {
        "exec ": "is a script; test_libvirt.py runs it",
        "virsh domfsfreeze": "needs a guest with the agent",
        **dict.fromkeys(
            ("dog vdi resize", "virsh blockresize", "virsh suspend", "virsh resume", "virsh migrate"),
            "needs a guest that uses its disk, and a second libvirtd; test_libvirt.py runs it",
        ),
    },
    "map.md": {"": "needs the kernel's nbd module; test_vm_map.py maps and mounts volumes in a virtual machine"},
    "modules.md": {"pip ": "needs PyPI; test_new_plugins.py installs and tests each generated project"},
    "monitoring.md": {"/opt/sheepdog/bin/pip": "needs PyPI; test_readme_installation.py installs this extra"},
    "nvme.md": dict.fromkeys(
        ("modprobe", "nvme connect"), "needs the kernel's NVMe host; test_vm_nvme.py connects from a virtual machine"
    ),
    "openstack.md": {"pip ": "needs Cinder; the environment 'cinder' installs the driver beside it"},
    "packaging.md": {"": "builds and installs packages, as the environments 'packages' and 'system-packages' do"},
    "plugins.md": dict.fromkeys(
        ("pip ", "pytest", "/opt/sheepdog/bin/pip"),
        "needs PyPI; test_new_plugins.py installs and tests each generated project",
    ),
    "proxmox.md": dict.fromkeys(("apt-get", "pvesm"), "needs Proxmox VE; the environment 'proxmox' tests the plugin"),
    "upgrade.md": dict.fromkeys(
        ("/opt/sheepdog/bin/pip", "python3.14 -m venv", "find /opt/sheepdog"),
        "needs PyPI; test_new_python.py runs it, and tests/faults/test_upgrade.py exchanges the release",
    ),
}


@dataclass(frozen=True)
class Block:
    """A fenced block of a page: shell commands, or lines for ``sheep.toml``."""

    page: str
    line: int
    is_toml: bool
    text: str

    def lines(self):
        """The commands and comments. A command with continuation lines or a here-document is one item."""
        return re.findall(r"^[^\n]*<<END\n.*?^END$|^[^\n]+", self.text.replace("\\\n", ""), re.DOTALL | re.MULTILINE)

    def runs(self, line):
        """Whether ``NOT_RUN`` leaves this line to the tests."""
        return not line.startswith(tuple(NOT_RUN.get(self.page, ())))


def blocks(page, heading=None):
    """The blocks of a page, or those from a heading to the next one of the same or a higher level."""
    found, level = [], None if heading else 0
    text = (DOCS / page).read_text(encoding="utf-8")
    for part in re.finditer(r"^```(\w*)\n(.*?)^```|^(#+) [^\n]*", text, re.DOTALL | re.MULTILINE):
        if part[0] == heading:
            level = len(part[3])
        elif level is not None and part[3] and len(part[3]) <= level:
            break
        elif level is not None and part[1] in ("sh", "bash", "toml"):
            found.append(Block(page, text.count("\n", 0, part.start()) + 1, part[1] == "toml", part[2]))
    assert level is not None, f"{page} has no heading '{heading}'"
    return found
