"""The operators inside a chain, and inside its stages."""

from dataclasses import fields

from byzflow.operators import Operator


def list_inner_operators(operator: Operator) -> list[Operator]:
    """Return the parameters of an operator that are operators, such as the two attacks of `mixture`."""
    values = [getattr(operator, parameter.name) for parameter in fields(operator)]
    return [value for value in values if isinstance(value, Operator)]


def list_stages(*operators: Operator) -> list[Operator]:
    """Return the stages of these chains, each followed by the stages inside it."""
    stages = [stage for operator in operators for stage in operator.parts]
    return [found for stage in stages for found in (stage, *list_stages(*list_inner_operators(stage)))]
