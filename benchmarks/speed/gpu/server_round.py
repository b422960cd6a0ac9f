"""A round of `RobustServer` beside FedAvg: `python -m benchmarks.speed.gpu.server_round [CASE ...]`.

All models are on the device. FedAvg adds them with torch's `foreach` functions, and checks nothing.
"""

from functools import partial

import torch
from torch import Tensor

import byzflow
from benchmarks.speed.gpu.timing import measure_ms, parse_arguments, print_header, print_machine, print_row

Model = dict[str, Tensor]


def list_transformer_shapes(width: int, layers: int, words: int) -> list[tuple[int, ...]]:
    matrices = [(3 * width, width), (width, width), (4 * width, width), (width, 4 * width)]
    biases = [(height,) for height, _ in matrices]
    return [(words, width), *layers * [*matrices, *biases, *4 * [(width,)]]]


GPT2 = list_transformer_shapes(768, 12, 50257)
CASES = {  # the shapes, how many of the last arrays are trained, the senders, and the dtype
    "gpt2": (GPT2, len(GPT2), 8, torch.float32),
    "gpt2-bf16": (GPT2, len(GPT2), 8, torch.bfloat16),
    "gpt2-frozen": (GPT2, 24, 8, torch.float32),
    "adapters": (128 * [(16, 4096), (4096, 16)], 256, 20, torch.float32),
    "many-senders": (list_transformer_shapes(192, 4, 8000), 49, 100, torch.float32),
}


def average_models(models: list[Model]) -> list[Tensor]:
    total = [array.clone() for array in models[0].values()]
    for model in models[1:]:
        torch._foreach_add_(total, list(model.values()))
    torch._foreach_div_(total, len(models))
    return total


def add_noise(model: Model, trained: int) -> Model:
    names = list(model)[-trained:]
    return {name: x + 0.002 * (name in names) * torch.randn_like(x) for name, x in model.items()}


def main() -> None:
    arguments = parse_arguments(__doc__, list(CASES))
    measure = partial(measure_ms, device=arguments.device)
    print_header("case", "senders", "parameters", "arrays", "FedAvg, ms", '`"auto"`, ms', "ratio", "`median`, ms")
    for case in arguments.cases:
        shapes, trained, n, dtype = CASES[case]
        shapes = [[max(2, int(size / arguments.shrink**0.5)) for size in shape] for shape in shapes]
        arrays = [torch.randn(shape, device=arguments.device, dtype=dtype) / 20 for shape in shapes]
        start = {f"layer{k}.weight": array for k, array in enumerate(arrays)}
        centre = add_noise(start, trained)
        models = [add_noise(centre, trained) for _ in range(n)]
        plain = measure(partial(average_models, models))
        auto, median = (
            measure(partial(byzflow.RobustServer(spec).aggregate, dict(enumerate(models)), start=start))
            for spec in ("auto", "median")
        )
        size = sum(array.numel() for array in arrays)
        print_row(case, n, f"{size / 1e6:.0f}M", len(arrays), plain, auto, f"{auto / plain:.1f}", median)
    print_machine(arguments.device)


if __name__ == "__main__":
    main()
