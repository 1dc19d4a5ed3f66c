"""Fuzz the response parser with atheris: ``make fuzz``. Name a saved input to run it again.

An input fails if it raises, depends on how it is split, or exceeds the time or memory limit.
"""

import argparse
import shutil
import sys

import atheris

from support import ROOT

with atheris.instrument_imports(include=["fencepost.worker.transport"]):
    from support.responses import SAMPLES, check

FOLDER = ROOT / ".cache" / "fuzz"
LIMITS = ["-timeout=10", "-rss_limit_mb=512", "-malloc_limit_mb=32", "-max_len=1024"]
CONTROL_BYTES = 7


def run_one(data):
    """The first bytes choose the cuts, and a part to repeat, so that the limits are reached."""
    if len(data) < CONTROL_BYTES:
        return
    start, length, doublings, *fractions = data[:CONTROL_BYTES]
    response = data[CONTROL_BYTES:]
    if doublings < 19:
        part = response[start : start + length]
        repeats = 2**doublings // max(len(part), 1)
        response = response[:start] + part * repeats + response[start:]
    check(response, [len(response) * fraction // 255 for fraction in fractions])


def new_corpus():
    corpus = FOLDER / "corpus"
    shutil.rmtree(corpus, ignore_errors=True)
    corpus.mkdir(parents=True)
    for number, sample in enumerate(SAMPLES):
        (corpus / str(number)).write_bytes(bytes([20, 4, 255, 30, 90, 160, 240]) + sample)
    return str(corpus)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=int, default=60)
    parser.add_argument("--seed", type=int, default=1, help="0 chooses one at random")
    parser.add_argument("inputs", nargs="*")
    chosen = parser.parse_args()
    options = [
        f"-max_total_time={chosen.seconds}",
        f"-seed={chosen.seed}",
        f"-artifact_prefix={FOLDER}/",
        "-verbosity=0",
        "-print_final_stats=1",
    ]
    atheris.Setup([sys.argv[0], *LIMITS, *options, *(chosen.inputs or [new_corpus()])], run_one)
    atheris.Fuzz()


if __name__ == "__main__":
    main()
