"""Carries out the requests of the Perl module for Proxmox VE with the management API (docs/proxmox.md).

The Perl module knows Proxmox VE: its names, its guests and its options for QEMU. Each request runs in its own process
of this package. ``dog`` would not do, because its rollback cannot both skip the prompt and spare a volume that is in
use, and its deletion waits longer for the space than Proxmox VE holds the lock of a storage.
"""
