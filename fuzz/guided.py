"""``python -m fuzz.guided PARSER``: bytes for one parser, led by the code that they reach.

It needs atheris (``pip install atheris``), and takes the options of libFuzzer after the name, as
``-max_total_time=60`` or ``-seed=1``. What is found is written to a file that can be given again.
"""

from __future__ import annotations

import os
import sys


def main() -> None:
    os.environ["KVORUM_PLAIN"] = "1"  # what is compiled does not tell which of its lines ran
    import atheris

    with atheris.instrument_imports(include=["kvorum"]):
        from fuzz.parsers import PARSERS
    if len(sys.argv) < 2 or sys.argv[1] not in PARSERS:
        sys.exit(f"which parser? {', '.join(PARSERS)}")
    parser = PARSERS[sys.argv.pop(1)]
    atheris.Setup(sys.argv, parser.run_input)
    atheris.Fuzz()


if __name__ == "__main__":
    main()
