"""Fuzz one parser with atheris: python -m tests.fuzz TARGET CORPUS_DIRECTORY [libFuzzer options]"""

import sys
from pathlib import Path

import atheris

with atheris.instrument_imports(include=["multiraft"]):
    from tests.fuzz.targets import TARGETS

if len(sys.argv) < 3 or sys.argv[1] not in TARGETS:
    sys.exit(f"{__doc__}\nTargets: {', '.join(TARGETS)}")
target, seeds = TARGETS[sys.argv[1]]
corpus = Path(sys.argv[2])
corpus.mkdir(parents=True, exist_ok=True)
for number, seed in enumerate(seeds):
    (corpus / f"seed-{number}").write_bytes(seed)
defaults = [
    "-max_total_time=600",
    "-max_len=8192",
    "-timeout=30",
    "-rss_limit_mb=1024",
    "-print_final_stats=1",
]
atheris.Setup([sys.argv[0], *defaults, f"-artifact_prefix={corpus}/", *sys.argv[2:]], target)
atheris.Fuzz()
