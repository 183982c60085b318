"""Proves that the tests can fail, with small changes of the product (docs/internals/testing.md, "Mutations")."""
