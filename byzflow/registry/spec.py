"""Parses specs: `chain := stage ("|" stage)*`, `stage := name ["(" name "=" value ("," ...)* ")"]`.

A value is a number, `true`, `false`, `none`, or a bare or quoted word. Where the parameter is an operator, it is a
chain. `str(operator)` writes a spec that `parse` reads as an equal operator.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import MISSING
from functools import lru_cache
from typing import Any, Literal

from byzflow.errors import SpecError, UnknownOperator, did_you_mean
from byzflow.operators import Attack, Chain, Operator, extras_of
from byzflow.parameters import ALWAYS, Parameter, arms, first_defaults, parameters, show
from byzflow.registry.plugins import GROUP, Registry, installed

TOKEN = re.compile(r"""\s*(?:(?P<quoted>'[^']*'|"[^"]*")|(?P<mark>[|(),=])|(?P<word>[^\s|(),='"]+))""")
PRESETS = ("byzfl", "byzpy", "flower", "garfield", "paper")
STORED = "first defaults"
"""The preset for specs in files."""
LONGEST = 10_000  # characters: a spec may come from a file or a run-config
DEEPEST = 20


def parse(
    spec: str | Operator,
    f: int | None = None,
    *,
    preset: str | None = None,
    registry: Registry | None = None,
    kind: Literal["aggregator", "attack"] | None = None,
) -> Operator:
    """Return the operator of a spec such as "arc | nnm | trimmed_mean(f=2)"; `f` fills each f that is not written.

    `preset`, one of PRESETS, fills other open parameters with the values that another library uses. It sets parameters
    only: a definition that a library gets wrong stays right. Raises SpecError for text that cannot be read, and
    UnknownOperator for an unknown name, with a suggestion of the wanted `kind`.
    """
    if preset not in (None, STORED, *PRESETS):
        raise UnknownOperator(preset, PRESETS, "preset")
    if isinstance(spec, Operator):
        return spec
    if not isinstance(spec, str):
        hint = f": write f={spec}" if isinstance(spec, int) else ""
        raise SpecError(f"a spec is a string such as 'nnm | trimmed_mean(f=2)', got {type(spec).__name__}{hint}")
    if len(spec) > LONGEST:
        raise SpecError(f"a spec has at most {LONGEST} characters, got {len(spec)}")
    return _read(spec, f, preset, registry or installed(), kind)


@lru_cache(maxsize=256, typed=True)
def _read(spec: str, f: int | None, preset: str | None, registry: Registry, kind: str | None) -> Operator:
    """Parse a spec. Calls with equal arguments share one operator, because operators are immutable."""
    return _Reader(spec, f, preset, registry, kind).read()


def parse_rule(spec: str | Operator, f: int | None = None, *, preset: str | None = None) -> Operator:
    """Return the aggregator of a spec. Raises the errors of `parse`, and SpecError for other operators."""
    operator = parse(spec, f, preset=preset, kind="aggregator")
    if isinstance(operator, Attack) or operator.out_rows(1000) != 1:
        kind = "an attack" if isinstance(operator, Attack) else "no aggregator: it gives several rows"
        raise SpecError(f"{spec} is {kind}; end the chain with one of `byzflow list aggregators`")
    return operator


def parse_attack(spec: str | Operator, f: int | None = 1, *, preset: str | None = None, own: bool = False) -> Attack:
    """Return the attack of a spec. Raises the errors of `parse`, and SpecError for other operators.

    `own` says that the attackers see each receiver's own vector, as in gossip, from which some attacks start.
    """
    operator = parse(spec, f, preset=preset, kind="attack")
    if not isinstance(operator, Attack):
        raise SpecError(f"{spec} is no attack; `byzflow list attacks` shows them")
    if operator.starts_from_own and not own:
        raise SpecError(
            f"{operator} starts from the receiver's own vector: it needs gossip, over a graph such as k_regular:4, and "
            "attackers that see it"
        )
    return operator


def stored(operator: Operator) -> str:
    """Return the spec of an operator for a file. Later releases read the same operator from it by `parse_stored`.

    It is that of `str`, but leaves out the parameters that have their first default, and not today's.
    """
    if isinstance(operator, Chain):
        return " | ".join(map(stored, operator.stages))
    first, written = _get_first_defaults(type(operator)), []
    for each in parameters(type(operator)):
        value = getattr(operator, each.name)
        if value != first.get(each.name, each.default):
            written.append(f"{each.name}={stored(value) if isinstance(value, Operator) else show(value)}")
    return f"{operator.name}({', '.join(written)})" if written else operator.name


def _get_first_defaults(cls: type[Operator]) -> Mapping[str, Any]:
    """Return the first defaults of one of byzflow's operators. Another package's operator of that name has none."""
    entry = installed().names.get(cls.name)
    return {} if entry is not None and entry.package != GROUP else first_defaults()["operators"].get(cls.name, {})


def parse_stored(spec: str) -> Operator:
    """Return the operator of a spec that `stored` wrote in any release. Raises the errors of `parse`."""
    return parse(spec, preset=STORED)


class _Reader:
    def __init__(self, spec: str, f: int | None, preset: str | None, registry: Registry, kind: str | None) -> None:
        self.spec, self.f, self.preset, self.registry, self.kind = spec, f, preset, registry, kind
        self.tokens: list[tuple[str, str]] = []
        self.at = 0
        position = 0
        while spec[position:].strip():
            match = TOKEN.match(spec, position)
            if match is None:
                raise SpecError(f"cannot read {spec[position:].strip()[:20]!r} in the spec {spec!r}")
            self.tokens.append((match.lastgroup or "", match[match.lastgroup or 0]))
            position = match.end()

    def read(self) -> Operator:
        operator = self.chain(0)
        if self.at < len(self.tokens):
            raise self.unexpected("the end or '|'")
        return operator

    def chain(self, depth: int) -> Operator:
        if depth > DEEPEST:
            raise SpecError(f"a spec nests at most {DEEPEST} deep: {self.spec[:60]!r}...")
        stages = [self.stage(depth)]
        while self.take("|"):
            stages.append(self.stage(depth))
        return stages[0] if len(stages) == 1 else Chain(tuple(stages))

    def stage(self, depth: int) -> Operator:
        wanted = self.kind if depth == 0 else None  # an operator inside another one may be of any kind
        cls = self.registry.find(self.word("an operator's name"), wanted).operator
        known = {parameter.name: parameter for parameter in parameters(cls)}
        values: dict[str, Any] = {}
        if self.take("("):
            while not self.take(")"):
                name = self.word("a parameter's name").replace("-", "_")
                if name not in known:
                    hint = f"write {cls.name}(f={name})" if name.isdecimal() and "f" in known else ""
                    if name in extras_of(cls):  # type: ignore[arg-type]  # classes do hash
                        hint = f"it is an argument of the call, as in {cls.name}(...)(updates, {name}=...)"
                    raise SpecError(f"{cls.name} has no parameter {name!r}; {hint or did_you_mean(name, known)}")
                if name in values:
                    raise SpecError(f"{cls.name}: {name} is given twice in {self.spec!r}")
                self.expect("=")
                values[name] = self.value(cls, known[name], depth)
                if not self.peek(")"):
                    self.expect(",")
        return make(cls, {**self.given(cls), **values}, self.f)

    def given(self, cls: type[Operator]) -> Mapping[str, Any]:
        """Return the parameters that the preset sets."""
        if self.preset != STORED:
            return cls.presets.get(self.preset or "", {})
        first = _get_first_defaults(cls)
        changed = (each.name for each in parameters(cls) if first.get(each.name, ALWAYS) not in (ALWAYS, each.default))
        return {name: first[name] for name in changed}

    def value(self, cls: type[Operator], parameter: Parameter, depth: int) -> Any:
        if any(isinstance(arm, type) and issubclass(arm, Operator) for arm in arms(parameter.type)):
            return self.chain(depth + 1)
        kind, text = self.tokens[self.at] if self.at < len(self.tokens) else ("", "")
        if kind not in ("word", "quoted"):
            raise self.unexpected(f"a value for {cls.name}'s {parameter.name}")
        self.at += 1
        return text[1:-1] if kind == "quoted" else literal(text)

    def word(self, wanted: str) -> str:
        if self.at >= len(self.tokens) or self.tokens[self.at][0] != "word":
            raise self.unexpected(wanted)
        self.at += 1
        return self.tokens[self.at - 1][1]

    def peek(self, mark: str) -> bool:
        return self.at < len(self.tokens) and self.tokens[self.at] == ("mark", mark)

    def take(self, mark: str) -> bool:
        found = self.peek(mark)
        self.at += found
        return found

    def expect(self, mark: str) -> None:
        if not self.take(mark):
            raise self.unexpected(repr(mark))

    def unexpected(self, wanted: str) -> SpecError:
        found = repr(self.tokens[self.at][1]) if self.at < len(self.tokens) else "the end"
        return SpecError(f"the spec {self.spec!r} has {found} where {wanted} should be")


def literal(text: str) -> Any:
    """Convert a bare word of a spec to a Python value."""
    constants: Mapping[str, Any] = {"true": True, "false": False, "none": None}
    if text.lower() in constants:
        return constants[text.lower()]
    for number in (int, float):
        try:
            return number(text)
        except ValueError:
            continue
    return text


def make(cls: type[Operator], values: Mapping[str, Any], f: int | None = None) -> Operator:
    """Return an operator with these parameters and f. Raises SpecError for a missing parameter."""
    filled = dict(values)
    for parameter in parameters(cls):
        if parameter.name in filled:
            continue
        if parameter.name == "f" and f is not None:
            filled["f"] = f
        elif parameter.default is MISSING:
            hint = f"write {cls.name}({parameter.name}=...)" + (" or pass f=..." if parameter.name == "f" else "")
            raise SpecError(f"{cls.name} needs {parameter.name}, {parameter.describe()}: {hint}")
    return cls(**filled)
