"""A simulated operating system, on which unchanged programs run in virtual time and repeatably.

``kernel`` schedules the threads of all hosts, ``storage`` and ``network`` are the hardware with its faults, and
``threads``, ``files``, ``sqlite``, ``polling`` and ``sockets`` are the interfaces that Python offers for them.
``install`` puts them in place of the real ones for good, so a simulation needs a process of its own.

Descriptors and paths of the simulation mean nothing to the real kernel. A system call that is not simulated therefore
fails, and cannot bypass the faults.
"""
