"""Reads and writes disk images in the common formats: files, streams and downloads."""
