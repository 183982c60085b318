"""Volumes that are encrypted where they are stored: their header, their keys and their cipher (docs/encryption.md).

An encrypted volume is a LUKS2 disk: a header with the keys, and behind it what guests see, encrypted by AES-XTS.
``daemon.volume_io.encryption`` and ``client.plain`` put this between whoever uses a volume and what is stored.

``luks`` is the header, ``mark`` its beginning, ``keyslots`` what a passphrase does to it, ``sectors`` the cipher of the
data; ``passphrases`` are found in files or by commands. The primitives are those of the library ``cryptography``, which
``library`` imports, and of Python's ``hashlib``.
"""
