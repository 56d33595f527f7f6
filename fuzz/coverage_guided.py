"""``python -m fuzz.coverage_guided PARSER``: run coverage-guided fuzzing on one parser.

This requires atheris (``pip install atheris``). Put libFuzzer options such as
``-max_total_time=60`` or ``-seed=1`` after the parser name. A failing input is saved to a file. To
reproduce the failure, pass that file as an argument.
"""

from __future__ import annotations

import os
import sys


def main() -> None:
    os.environ["KVORUM_NO_EXTENSIONS"] = "1"  # compiled modules do not report coverage
    import atheris

    with atheris.instrument_imports(include=["kvorum"]):
        from fuzz.parser_targets import PARSERS
    if len(sys.argv) < 2 or sys.argv[1] not in PARSERS:
        sys.exit(f"choose a parser: {', '.join(PARSERS)}")
    parser = PARSERS[sys.argv.pop(1)]
    atheris.Setup(sys.argv, parser.run_input)
    atheris.Fuzz()


if __name__ == "__main__":
    main()
