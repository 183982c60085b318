"""What the packs take over from other stores, and from the formats of earlier releases."""
