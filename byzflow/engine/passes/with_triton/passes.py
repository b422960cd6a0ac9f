"""The passes that have a kernel of Triton. For other rows, and after a failure, torch does the work."""

from collections.abc import Sequence

from torch import Tensor

from byzflow.engine.passes.with_torch.passes import Passes, fetch_inner_products
from byzflow.engine.passes.with_triton import cuda
from byzflow.ranks import RankMean
from byzflow.rows import AnyRows, Mixed


class TritonPasses(Passes):
    def _sum_inner_products(self, rows: AnyRows, vectors: Sequence[AnyRows]) -> tuple[Tensor, Tensor]:
        sums = cuda.sum_inner_products([rows, *vectors], rows.n)
        return super()._sum_inner_products(rows, vectors) if sums is None else fetch_inner_products(sums, rows.n)

    def _rank_block(self, rule: RankMean | None, bad: Tensor, leaves: list[int], block: Tensor) -> bool:
        flags = None if rule is None else cuda.rank_columns(self.rows, leaves, rule, block)
        if flags is not None:
            bad |= flags
        return flags is not None

    def _combine_block(self, leaves: list[int], block: Tensor) -> bool:
        if isinstance(self.rows, Mixed) and cuda.combine_rows(self.rows.parts, leaves, self.rows.lines, block):
            return True
        return super()._combine_block(leaves, block)
