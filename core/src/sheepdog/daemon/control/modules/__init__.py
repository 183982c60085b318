"""Loads the modules, and gives them the node's operations as ``sheepdog.modules`` describes them."""
