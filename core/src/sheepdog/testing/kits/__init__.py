"""Conformance kits: each contract as tests, which plugins and fakes inherit."""
