"""Halves of plugins that ``sheepdog.api`` hands out: file store, group log and session, streams, stripes, TLS.

Plugins get them from ``sheepdog.api``, never from here. Uses ``contracts``, ``model`` and ``errors``.
"""
