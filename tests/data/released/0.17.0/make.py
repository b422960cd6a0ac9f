"""Makes the stored files beside this program. `make release-record` runs it once, in a copy of this folder."""

import contextlib
import shutil
import sys

from open_all import DESCRIBED, HERE, TRAININGS, byzflow, processes, train

if any(HERE.glob("*/*.db")):
    sys.exit("the files are there: a release's files stay as they are")

parts = (["small.toml", "--part", f"{k}/2"] for k in (0, 1))
for words in (["small.toml"], *parts, ["own.toml"], ["table.toml"]):
    byzflow(HERE / "sweep", "sweep", *words, "--on", "thread:", "--jobs", "1")

byzflow(HERE / "sweep", "describe", "described.toml", "-o", "description.toml")
byzflow(HERE / "sweep", "run", "described.toml", *DESCRIBED, "--set", "federation.rounds=3")
byzflow(HERE / "sweep", "run", "best.toml")

for name in ("star", "sized", "trust", "gossip"):
    byzflow(HERE / "run", "run", f"{name}.toml", "--set", "federation.rounds=3")

processes(HERE / "node", "star.toml", "--set", "federation.rounds=3")

for kind in TRAININGS:
    train(HERE / "lightning", kind, "6", "--save", f"{kind}.ckpt")
train(HERE / "lightning", "faulty", "3")

sys.path.insert(0, str(HERE / "flower"))
import app  # noqa: E402

with contextlib.chdir(HERE / "flower"):
    strategy = app.robust()
    app.run(strategy, 3)
    strategy.save_state("state.safetensors")

for each in HERE.rglob("*.previous"):  # so that damage is an error, and not repaired by the checkpoint before
    each.unlink()
for each in HERE.rglob("__pycache__"):
    shutil.rmtree(each)
