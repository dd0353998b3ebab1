"""Entry point of `python -m kvtier.bench`."""

import sys

from kvtier.bench.runner import main

if __name__ == "__main__":
    sys.exit(main())
