"""Certificates: the cluster's authority, its rotation, and the credentials of a program."""
