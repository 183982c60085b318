"""Migrates what an earlier release has written for a mapping."""
