"""Reading a sweep with many seeds. Right: time grows as their number."""

import tempfile
import time
from pathlib import Path

from byzflow.experiments import plan

file = Path(tempfile.mkdtemp()) / "s.toml"
for n in (1000, 10000):
    file.write_text(f'[sweep.mean]\n"federation.seed" = {list(range(n))}\n')
    began = time.process_time()
    plan.read_plan(str(file))
    print(n, "seeds:", round(time.process_time() - began, 2), "s")
