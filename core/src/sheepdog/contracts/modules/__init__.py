"""What a module gets from the node, and what it supplies. ``sheepdog.modules`` exports these names."""
