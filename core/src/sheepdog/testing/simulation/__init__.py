"""A whole cluster in one process and in virtual time, with clients and workloads."""

from sheepdog.testing.simulation.cluster import *  # noqa: F403  release 1.1.0 had that module under this name
from sheepdog.testing.simulation.host_parts import START_TIME as START_TIME
from sheepdog.testing.simulation.host_parts import SimulatedClock as SimulatedClock
from sheepdog.testing.simulation.host_parts import SimulatedExecutor as SimulatedExecutor
from sheepdog.testing.simulation.host_parts import SimulatedNotes as SimulatedNotes
from sheepdog.testing.simulation.host_parts import SimulatedStoreDirectory as SimulatedStoreDirectory
