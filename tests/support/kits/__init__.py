"""Tests that both a fake of ``sheepdog.testing.fakes`` and the part of a node that it stands for must pass."""
