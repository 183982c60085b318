"""``python -m sheepdog_csi`` is ``sheepdog-csi``."""

import sys

from sheepdog_csi.main import main

sys.exit(main())
