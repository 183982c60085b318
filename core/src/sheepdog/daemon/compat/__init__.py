"""What the default product does not need: the support for classic clients, older releases and other stores.

These packages may use every other package of the daemon. Only the wiring imports them. Where another package calls one
of their parts, it declares a protocol, and the wiring passes the part to its constructor.
"""
