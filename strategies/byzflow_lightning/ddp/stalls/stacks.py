"""Where the ranks are, and which of them the others wait for."""

import sys
import sysconfig
from collections import Counter, defaultdict
from collections.abc import Collection, Mapping
from pathlib import Path
from types import CodeType, FrameType
from typing import NamedTuple

from byzflow.errors import sanitize_line
from byzflow_lightning.ddp.stalls.store import Post
from byzflow_lightning.internals import FIT_METHOD
from byzflow_lightning.reducer.faults.lasting_error import is_collective_wait

MAX_FRAMES = 60
MAX_LINE_CHARS = 300
MAX_PLACE_CHARS = 120
MAX_ERROR_CHARS = 240
LIBRARY_FOLDERS = (sysconfig.get_path("stdlib"), "<frozen", str(Path(__file__).parents[2]))
LIBRARY_PACKAGES = {"torch", "lightning", "pytorch_lightning", "lightning_fabric", "torchmetrics", "byzflow"}
WAITING_MODULES = (
    "torch.distributed.",
    "torch.nn.parallel.",
    "byzflow_lightning.reducer.host.",
    "byzflow_lightning.reducer.rendezvous",
)


class Frame(NamedTuple):
    module: str
    code: CodeType
    line: int
    offset: int

    def __str__(self) -> str:
        return f"{self.code.co_filename}:{self.line} in {self.code.co_name}"


def list_running_frames(thread_id: int) -> list[Frame]:
    """Return the frames of another thread, with the innermost one last."""
    frames = []
    frame = sys._current_frames().get(thread_id)
    while frame is not None and frame.f_code.co_name != FIT_METHOD:  # launchers differ above it
        frames.append(_copy_frame(frame, frame.f_lineno, frame.f_lasti))
        frame = frame.f_back
    return frames[::-1]


def list_error_frames(error: BaseException) -> list[Frame]:
    """Return the frames of an error, with the innermost one last."""
    frames = []
    entry = error.__traceback__
    while entry is not None:
        frames.append(_copy_frame(entry.tb_frame, entry.tb_lineno, entry.tb_lasti))
        entry = entry.tb_next
    return frames


def _copy_frame(frame: FrameType, line: int, offset: int) -> Frame:
    return Frame(str(frame.f_globals.get("__name__")), frame.f_code, line, offset)


def find_user_line(frames: list[Frame]) -> str:
    """Return the innermost line of the user's program, or else of an installed package, or else the innermost one."""
    foreign = [frame for frame in frames if frame.module.partition(".")[0] not in LIBRARY_PACKAGES]
    installed = [frame for frame in foreign if "-packages" in frame.code.co_filename]
    own = [frame for frame in foreign if frame not in installed]
    own = [frame for frame in own if not frame.code.co_filename.startswith(LIBRARY_FOLDERS)]
    frame = (own or installed or frames)[-1]
    return f"{Path(frame.code.co_filename).name}:{frame.line} in {frame.code.co_name}"


def is_waiting(frame: Frame, has_own_gradients: bool) -> bool:
    """Return whether the innermost frame of a rank waits for other ranks."""
    if has_own_gradients and frame.module.startswith(("torch.autograd", "torch.cuda", "byzflow")):
        return True  # in compiled code of DDP, or for a GPU that waits
    return frame.module.startswith(WAITING_MODULES) or is_collective_wait(frame.code, frame.offset)


def describe_place(post: Post) -> str:
    phase = sanitize_line(post.phase, MAX_PLACE_CHARS)
    return f"step {post.step} ({phase}), at {sanitize_line(post.line, MAX_PLACE_CHARS)}"


def find_missing_ranks(posts: Mapping[int, Post], silent: Collection[int], has_stalled: bool) -> dict[int, str]:
    """Return the evidence against each rank for which the others wait. Without a stall, a rank may only be late."""
    leavers = [rank for rank, post in posts.items() if post.state == "error"]
    if 0 < 2 * len(leavers) <= len(posts):
        errors = {rank: sanitize_line(posts[rank].error, MAX_ERROR_CHARS) for rank in leavers}
        return {rank: f"it has raised {errors[rank]} in {describe_place(posts[rank])}" for rank in leavers}
    if silent:
        cause = "it does not answer, so it is dead, stopped, cut off or holding the GIL"
        return {rank: f"{cause}; it was last seen in {describe_place(posts[rank])}" for rank in sorted(silent)}
    if not has_stalled:
        return {}
    running = [rank for rank, post in posts.items() if post.state == "running"]
    # A host that has run ahead waits for its GPU at any line.
    busy = [rank for rank in running if not posts[rank].is_waiting and posts[rank].reached is None]
    has_waiting_rank = len(busy) < len(running) or any(post.state == "failed" for post in posts.values())
    if has_waiting_rank and 0 < 2 * len(busy) <= len(posts):
        return {rank: f"the others wait for it, and it is in {describe_place(posts[rank])}" for rank in busy}
    if busy or any(post.state in ("error", "stopped") for post in posts.values()):  # the rest may wait for these
        return {}
    if 0 < 2 * len(hung := _list_hindmost_devices(posts)) <= len(posts):
        cause = "the others wait for its device, which has not finished its work"
        return {rank: f"{cause}; its host is in {describe_place(posts[rank])}" for rank in hung}
    places = {rank: (post.step, post.phase, post.line) for rank, post in posts.items()}
    usual_place, count = Counter(places.values()).most_common(1)[0]
    if 2 * count <= len(posts):
        return {}
    strays = [rank for rank, place in places.items() if place != usual_place]
    return {rank: f"it is at another place than most ranks, in {describe_place(posts[rank])}" for rank in strays}


def _list_hindmost_devices(posts: Mapping[int, Post]) -> list[int]:
    """Return the ranks whose GPU has work left, and has come no further than any other."""
    first = min(post.reached or post.issued or (0, 0) for post in posts.values())
    return [rank for rank, post in posts.items() if post.reached == first]


def format_stacks(posts: Mapping[int, Post], silent: Collection[int]) -> str:
    """Return the stacks of all ranks. Equal ones stand once, and the rarest come first."""
    groups = defaultdict(list)
    for rank, post in posts.items():
        age = "an old stack, from before it stopped answering; " if rank in silent else ""
        lines = [sanitize_line(line, MAX_LINE_CHARS) for line in post.stack[-MAX_FRAMES:]]
        groups["\n    ".join([age + describe_place(post), *lines])].append(rank)
    ordered = sorted(groups.items(), key=lambda group: len(group[1]))
    return "".join(f"  ranks {ranks}: {text}\n" for text, ranks in ordered)
