"""The units of release 1.5 start this module. A host may reboot right after its upgrade, without any other command."""

import runpy

if __name__ == "__main__":
    runpy.run_module("sheepdog_map.edges.units", run_name="__main__")
