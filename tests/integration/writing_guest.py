"""A QEMU on one of the ``guide_hosts``, whose guest writes to the volume ``guest`` and reports each result."""

from contextlib import contextmanager

from guide_hosts import WAIT_S, WORK

from sheepdog.testing.processes.cluster import wait_until

SECTOR, SECTORS, STRIDE = 512, 1 << 15, 0x802
# A boot sector that writes itself to one odd sector after the other, and prints '.' for success and 'E' for an error.
CODE = bytes.fromhex(
    "31c0 8ed8"  # xor ax, ax; mov ds, ax
    "be407c c6440201"  # again: mov si, PACKET; mov byte [si + 2], 1
    "8144080208 8064097f"  # add word [si + 8], STRIDE; and byte [si + 9], 0x7f
    "b80043 b280 cd13"  # the extended write of the BIOS
    "b02e 7302 b045 e6e9"  # mov al, '.'; jnc +2; mov al, 'E'; out 0xe9, al
    "fb f4 ebdd"  # sti; hlt; jmp again
)
PACKET = bytes.fromhex("1000 0100 007c0000 0100000000000000")
BOOT = (CODE.ljust(0x40, b"\0") + PACKET).ljust(SECTOR - 2, b"\0") + b"\x55\xaa"


@contextmanager
def guest(hosts, host, drive="$(dog vdi drive guest)"):
    """It writes throughout the block and sees no error, and its writes are stored. Gives a wait for further writes."""
    hosts.path(host, f"{WORK}/boot").write_bytes(BOOT)
    hosts.run(host, f"dog vdi create guest {SECTOR * SECTORS} && dog vdi write guest <boot")
    qemu = "/usr/bin/qemu-system-x86_64 -m 32 -nodefaults -display none -daemonize -pidfile qemu.pid"
    hosts.run(host, f'{qemu} -debugcon file:guest.out -drive "{drive},werror=report"')
    said = hosts.base / "work/guest.out"

    def works():
        before = len(said.read_bytes())
        wait_until(lambda: len(said.read_bytes()) > before + 20, "the guest's writes", timeout_s=WAIT_S)
        assert set(said.read_text()) == {"."}

    works()
    yield works
    works()
    hosts.run(host, "pid=$(cat qemu.pid); kill $pid; while kill -0 $pid; do sleep 0.1; done")
    stored = hosts.run(host, "dog vdi read guest").stdout
    sectors = [(1 + STRIDE * number) % SECTORS for number in range(1, len(said.read_bytes()) + 1)]
    assert [one for one in sectors if not stored.startswith(CODE, one * SECTOR)] == []
