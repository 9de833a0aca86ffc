"""`python -m tests.fuzz TARGET [OPTION OF LIBFUZZER]...` fuzzes one target with atheris. See tests/README.md."""

import sys
import zlib
from pathlib import Path

import atheris

with atheris.instrument_imports(include=["engine", "dnslib"]):
    from tests.fuzz.growth import check_growth
    from tests.fuzz.targets import CORPUS, TARGETS

OUTPUT = Path(__file__).parents[1] / "output" / "fuzz"
GROWTH_CHECK_EVERY = 128
LIMITS = ("-max_len=4096", "-len_control=0", "-timeout=60", "-rss_limit_mb=1024", "-malloc_limit_mb=256")


def main() -> None:
    name, *options = sys.argv[1:]
    target = TARGETS[name]

    def run(data: bytes) -> None:
        target(data)
        if zlib.crc32(data) % GROWTH_CHECK_EVERY == 0:
            check_growth(target, data)

    (OUTPUT / name).mkdir(parents=True, exist_ok=True)
    is_replay = any(not option.startswith("-") for option in options)
    folders = () if is_replay else (str(OUTPUT / name), str(CORPUS / name))  # libFuzzer adds to the first
    atheris.Setup([sys.argv[0], f"-artifact_prefix={OUTPUT}/{name}-", *LIMITS, *options, *folders], run)
    atheris.Fuzz()


if __name__ == "__main__":
    main()
