"""Proves that the tests can fail, with small changes of the product (docs/testing.md, "Mutations")."""
