"""The clearer names for an operator's f follow the released ones, and take no name away from a plugin."""

from dataclasses import dataclass, make_dataclass

import pytest

import byzflow
from byzflow import Operator


@pytest.mark.parametrize(
    ("spec", "f"), [("mean", None), ("krum(f=2)", 2), ("nnm(f=3) | krum(f=1)", 3), ("ipm(f=2)", None)]
)
def test_aliases_return_the_f(spec: str, f: int | None) -> None:
    operator = byzflow.parse(spec)
    assert (operator.f_or_none, operator.f_or_zero) == (f, f or 0)


def test_aliases_follow_an_override_of_the_released_name() -> None:
    @dataclass(frozen=True)
    class OperatorWithFixedF(Operator):
        @property
        def made_for(self) -> int:
            return 4

    assert (OperatorWithFixedF().f_or_none, OperatorWithFixedF().f_or_zero, OperatorWithFixedF().min_senders) == (
        4,
        4,
        9,
    )


@pytest.mark.parametrize("name", ["f_or_none", "f_or_zero"])
def test_a_plugin_may_have_a_required_field_with_the_name_of_an_alias(name: str) -> None:
    plugin = make_dataclass("Plugin", [(name, int), ("f", int)], bases=(Operator,), frozen=True)
    operator = plugin(7, 1)
    assert (getattr(operator, name), operator.declared, operator.min_senders) == (7, 1, 3)
