"""A pool's restarts, and the errors of its workers."""

import os
import traceback

from byzflow.actors import ActorPool, ActorPoolConfig, SubTask, run_blocking
from byzflow.errors import WorkerDied

from .tools import program


async def count_answers_between_crashes(**options):
    answers = 0
    async with ActorPool(ActorPoolConfig("process:"), **options) as pool:
        for task in [SubTask(os._exit, (1,)), SubTask(abs, (-1,))] * 6:
            try:
                answers += await pool.run_subtask(task)
            except WorkerDied:
                continue
    return answers


@program
def only_a_given_max_restarts_counts_all_restarts():
    return {
        "default": run_blocking(count_answers_between_crashes()),
        "given": run_blocking(count_answers_between_crashes(max_restarts=3)),
    }


@program
def errors_keep_their_place_and_cause():
    def parse_row():
        raise ValueError("a bad row") from KeyError("label")

    async def main():
        async with ActorPool(ActorPoolConfig("process:")) as pool:
            try:
                await pool.run_many([SubTask(parse_row)])
            except ValueError as error:
                return {"place": traceback.extract_tb(error.__traceback__)[-1].name, "cause": repr(error.__cause__)}

    return run_blocking(main())
