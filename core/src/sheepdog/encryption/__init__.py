"""Encryption at rest: the header, the keys and the cipher of encrypted volumes (docs/encryption.md).

An encrypted volume is a LUKS2 disk: a header with the keys, followed by the guest's data, encrypted with AES-XTS.
``daemon.data.volume_io.encryption`` and ``client.plain`` apply it between a volume's clients and its stored objects.

``luks`` implements the header, ``mark`` recognizes it, ``keyslots`` creates and opens key slots, and ``sectors``
encrypts the data. ``passphrases`` gets passphrases from files or commands. The primitives come from ``hashlib`` and
from the library ``cryptography``, which ``library`` imports.
"""
