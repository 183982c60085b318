"""Support for the tests of plugins: ``kits``, ``fakes`` and ``processes``."""
