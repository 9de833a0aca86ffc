"""Usage: python -m tests.public LIST [OPTION OF THE ENGINE]..."""

import sys
from pathlib import Path

from tests.public.trial import main

sys.exit(main(Path(sys.argv[1]), sys.argv[2:]))
