"""Sheepdog, a distributed block store for virtual machines."""

__version__ = "1.5.0"  # shared by all distributions of the checkout; tools/version.py changes it
