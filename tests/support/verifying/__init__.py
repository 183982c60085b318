"""The verifying guest (``guest``) and the checker of what it reads (``history``), for any kind of disk."""
