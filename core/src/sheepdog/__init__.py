"""Sheepdog, a distributed block store for virtual machines."""

__version__ = "1.3.0"  # of every distribution of the checkout; tools/version.py changes all
