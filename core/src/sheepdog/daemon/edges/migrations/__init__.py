"""Converts what earlier releases have stored, before the node uses it. Each module converts one format.

A conversion may be killed at any point, and the next start repeats or continues it.
"""
