"""One seeded simulation of what ``sheep init`` makes (docs/internals/testing.md, "The simulation").

Whole ``sheep`` processes run on the simulated operating system of ``system``. ``plan`` draws a cluster from the seed,
and ``scenario`` runs ``guests``, ``commands`` and ``faults`` on its ``hosts``. ``limits`` says which combinations are
left out or judged more weakly, and ``runner`` gives each seed a process.
"""
