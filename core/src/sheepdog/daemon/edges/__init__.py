"""What converts other stores, formats and clients at the door, so that the rest of the node knows one of each.

Only this package asks for the type of a store, or names a release before 1.5. It may use every other package, and only
the wiring imports it. Where another package calls one of its parts, it declares a protocol.
"""
