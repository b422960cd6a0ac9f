"""The parts of committed pages that are written from the code. `make reference` runs this program.

A part begins with a comment such as `<!-- operators attack -->`, and ends with `<!-- end -->`. A comment `<!-- names`
lists public names, one a line; a constant has no docstring, so its summary stands below it. With `linked`, an entry
also links to its detailed page, which only Sphinx builds. `<!-- names brief` has its summaries only there.
`<!-- names adapter` has none, because the other library documents these names.
`<!-- arguments NAME -->` shows a call's arguments.
"""

import inspect
import re
import textwrap
from collections import ChainMap, defaultdict
from collections.abc import Iterator
from importlib import import_module
from importlib.metadata import EntryPoint, entry_points
from itertools import groupby
from pathlib import Path
from typing import Any

import click

from byzflow.cli import HELP_SECTIONS, Commands
from byzflow.config.key_table import describe_keys
from byzflow.registry.auto import ADVISED
from byzflow.registry.catalogue import describe_operator, extract_summary, group_operators
from byzflow.registry.plugins import load_own_registry

DOCS = Path(__file__).parent
PAGES = ("operators", "configuration", "cli", "api", "api_extend")
PART = re.compile(
    r"^(<!-- (operators|keys|commands|names|arguments|run-config)\b(.*?)-->\n).*?^(<!-- end -->)$",
    re.MULTILINE | re.DOTALL,
)
PARAMETERS = re.compile(r"^Parameters\n-+\n((?:.+\n?)+)", re.MULTILINE)
PARAMETER = re.compile(r"^(\w[\w, ]*) : (.*(?:\n .*)*)", re.MULTILINE)
NAME = re.compile(r"^   (byzflow[\w.]+)$(?:\n      (.+))?", re.MULTILINE)
NAMES_PER_LINE = 8
NAMES_PER_BRIEF_LINE = 24
SIGNATURE_WIDTH = 80
COMMON_HELP = {"rows that may be Byzantine", "number of neighbours that may be Byzantine"}
"""The texts of `f` that most aggregators share. The page explains it once."""
COMMON_NEED = "Needs n >= 2f + 1."


def find_own_entry_points(group: str) -> tuple[EntryPoint, ...]:
    """Return byzflow's own entry points of a group, so that other installed packages change no page."""
    return tuple(point for point in entry_points(group=group) if point.dist and point.dist.name == "byzflow")


def list_operators(kind: str | None = None) -> list[dict[str, Any]]:
    """Return the operators that come with byzflow, as plain data."""
    entries = load_own_registry().of_kind(kind)
    return sorted(map(describe_operator, entries), key=lambda operator: operator["name"])


def load_commands(group: str = "byzflow.commands") -> dict[str, click.Command]:
    """Return the commands that come with byzflow, by name."""
    return {point.name: point.load() for point in find_own_entry_points(group)}


def list_public_names() -> list[str]:
    """Return the names that the Python reference lists."""
    text = "".join(page.read_text(encoding="utf-8") for page in sorted(DOCS.glob("api*.md")))
    return [name for name, _ in NAME.findall(text)]


def resolve_name(name: str) -> Any:
    """Return the object of a public name."""
    module, _, last = name.rpartition(".")
    return getattr(import_module(module), last)


def has_page(name: str) -> bool:
    """Return whether Sphinx builds a page for a name. Constants and the names of other libraries have none."""
    return not name.startswith("byzflow_compat") and _is_definition(resolve_name(name))


def _is_definition(thing: Any) -> bool:
    """Return whether a `class` or `def` at the top of one of our modules made an object."""
    thing = inspect.unwrap(thing) if callable(thing) else thing
    is_named = inspect.isclass(thing) or inspect.isfunction(thing)
    return is_named and thing.__module__.startswith("byzflow") and "<" not in thing.__qualname__


def summarize_name(name: str) -> str:
    """Return the first sentence of a name's docstring. Raises ValueError if it has none of its own."""
    thing = resolve_name(name)
    if not (_is_definition(thing) and thing.__doc__):
        raise ValueError(f"{name} has no docstring: write one, or write its summary below the name")
    summary = extract_summary(inspect.cleandoc(thing.__doc__))
    return re.split(r"(?<=[.?])(?<!e\.g\.)(?<! al\.) (?=[A-Z`])", summary)[0]


def escape_prose(text: str) -> str:
    """Return a text on one line, in which Markdown finds no emphasis and no HTML outside its code."""
    pieces = re.split(r"(`+[^`]+`+)", " ".join(text.split()))
    pieces[::2] = [re.sub(r"\*|<(?=\w)|(?<!\w)_|(?<=\])\(", r"\\\g<0>", piece) for piece in pieces[::2]]
    return "".join(pieces)


def _make_sentence(text: str) -> str:
    return escape_prose(text).removesuffix(".") + "."


def format_parameter(parameter: dict[str, Any]) -> str:
    """Return a parameter as an item of a list. The page says once that a value is a number, unless it has a type."""
    values = parameter["accepts"].replace("a finite number >", ">").replace("an int", "int")
    return f"* `{parameter['name']}` ({escape_prose(values)}): {_make_sentence(parameter['help'])}"


def list_parameter_items(operator: dict[str, Any]) -> list[str]:
    """Return the parameters of a rule that "auto" selects. Other operators have them on their detailed page."""
    if operator["paper"] or not any(re.search(rf"\b{operator['name']}\(", rule) for rule in ADVISED.values()):
        return []
    return [format_parameter(each) for each in operator["parameters"] if each["help"] not in COMMON_HELP]


def format_summary(operator: dict[str, Any], linked: bool) -> str:
    """Return the first paragraph about an operator."""
    summary = escape_prose(operator["summary"])
    said = [summary.removesuffix(f" {COMMON_NEED}")]
    if operator["needs"] and "Needs" not in summary and operator["kind"] != "attack":
        said.append(f"Needs {escape_prose(operator['needs'])}.")
    if operator["paper"]:
        said.append(f"[Paper]({operator['paper']}).")
    if linked:
        said.append(f"[Example and details](operators/{operator['name']}.md).")
    return "\n".join(sentence for sentence in said if sentence != COMMON_NEED)


def format_operators(kind: str, linked: bool) -> Iterator[str]:
    """Yield the paragraphs about the operators of one kind."""
    operators = list_operators(kind.strip())
    for title, members in group_operators(load_own_registry().of_kind(kind.strip())).items():
        links = [f"[`{each['name']}`](#{each['name']})" for each in members]
        yield f"**{title.capitalize()}**" if title else ""
        yield "\n".join(f"- {', '.join(links[k : k + NAMES_PER_LINE])}" for k in range(0, len(links), NAMES_PER_LINE))
    for operator in operators:
        name, parameters = operator["name"], operator["parameters"]
        call = ", ".join(each["name"] + ("" if each["required"] else f"={each['default']}") for each in parameters)
        yield from (f"### {name}", format_summary(operator, linked), f"`{name}({call})`")
        yield "\n".join(list_parameter_items(operator))


def format_keys(argument: str, linked: bool) -> Iterator[str]:
    """Yield a heading and a list of keys for each section of a federation's file."""
    for section, rows in groupby(describe_keys(), lambda row: row[0].partition(".")[0]):
        yield f"### `[{section}]`"
        items = (f"* `{key}` ({escape_prose(kind)}): {escape_prose(text)}" for key, kind, _, text in rows)
        yield "\n".join(item.removesuffix(" Default: none.") for item in items)


def format_option(option: click.Option) -> str:
    """Return an option as an item of a list. It uses none of click's texts, which differ between versions."""
    details = option.to_info_dict()
    kind, default = details["type"], details["default"]
    value = option.metavar or "|".join(map(str, kind.get("choices", ()))) or kind["name"].split()[0].upper()
    usage = ", ".join([*option.opts, *option.secondary_opts]) + ("" if option.is_flag else f" {value}")
    text = re.sub(r"\[default: (.*)\]$", r"Default: \1.", option.help or "")
    said = [escape_prose(text), "Required." * option.required]
    if option.show_default and not option.is_flag:
        shown = option.show_default if isinstance(option.show_default, str) else default
        said.append(f"Default: `{', '.join(map(str, shown)) if isinstance(shown, tuple | list) else shown}`.")
    return f"* `{usage}`: {' '.join(filter(None, said))}"


def format_command(path: str, command: click.Command, depth: int, is_brief: bool = False) -> Iterator[str]:
    """Yield the paragraphs about a command: usage, help and options. The commands below it follow.

    With `is_brief`, only the help's first paragraph follows the usage.
    """
    words = [path, "COMMAND"] if isinstance(command, click.Group) else [path]
    for each in command.params:
        if isinstance(each, click.Argument):
            word = (each.metavar or each.name.upper()).strip("[].")
            words.append((word if each.required else f"[{word}]") + "..." * (each.nargs == -1))
    yield f"{'#' * depth} {path}"
    yield f"`{' '.join(words)}`"
    paragraphs = inspect.cleandoc(command.help or "").split("\n\n")
    for paragraph in paragraphs[:1] if is_brief else paragraphs:
        if paragraph.lstrip(" ").startswith("\b") or paragraph.startswith(" "):
            code = textwrap.dedent(re.sub(r" *\x08\n", "", paragraph))
            yield f"```text\n{code}\n```"
        else:
            yield escape_prose(paragraph)
    if not is_brief:
        options = (each for each in command.params if isinstance(each, click.Option) and not each.hidden)
        yield "\n".join(map(format_option, options))
    below = load_commands(command.entry_points) if isinstance(command, Commands) else getattr(command, "commands", {})
    for name in sorted(below):
        if not below[name].hidden:
            yield from format_command(f"{path} {name}", below[name], depth + 1, is_brief)


def format_commands(argument: str, linked: bool) -> Iterator[str]:
    """Yield the paragraphs about all commands, in the order of `byzflow --help`. Their own pages have the details."""
    commands, order = load_commands(), [name for names in HELP_SECTIONS.values() for name in names]
    for name in sorted(commands, key=order.index):
        heading, usage, *rest = format_command(f"byzflow {name}", commands[name], 2, is_brief=True)
        yield from (heading, f"[{usage}](commands/{name}.md)" if linked else usage, *rest)


def format_modules(names: str) -> str:
    """Return a list of modules, each with its names."""
    members = defaultdict(list)
    for name, _ in NAME.findall(names):
        module, _, last = name.rpartition(".")
        members[module].append(f"`{last}`")
    lines = []
    for module, found in members.items():
        for start in range(0, len(found), NAMES_PER_BRIEF_LINE):
            lines.append(f"* `{module}`: {', '.join(found[start : start + NAMES_PER_BRIEF_LINE])}")
    return "\n".join(lines)


def format_names(names: str, linked: bool) -> Iterator[str]:
    """Yield a list of names, each with its summary. A brief list has summaries only with `linked`."""
    if names.startswith(" adapter") or (names.startswith(" brief") and not linked):
        yield format_modules(names)
        return
    lines = []
    for name, summary in NAME.findall(names):
        label = f"[`{name}`](api/{name}.rst)" if linked and has_page(name) else f"`{name}`"
        lines.append(f"* {label}: {escape_prose(summary or summarize_name(name))}")
    yield "\n".join(lines)


def describe_arguments(thing: Any) -> dict[str, str]:
    """Return the text of each argument in the section "Parameters" of a docstring."""
    section = PARAMETERS.search(inspect.getdoc(thing) or "")
    entries = PARAMETER.findall(section[1]) if section else []
    return {name: text for names, text in entries for name in names.split(", ")}


def format_signature(thing: Any) -> str:
    """Return a call with its defaults, without types, as a block of text."""
    parameters = inspect.signature(thing).parameters.values()
    plain = inspect.Signature([each.replace(annotation=each.empty) for each in parameters])
    call = re.sub(r"<function (\S+) at 0x\w+>", r"\1", f"{thing.__name__}{plain}")  # the address differs in each run
    lines = textwrap.fill(call, SIGNATURE_WIDTH, subsequent_indent="    ")
    return f"```text\n{lines}\n```"


def format_arguments(names: str, linked: bool) -> Iterator[str]:
    """Yield the signature of the first name, and its arguments. Raises ValueError if one has no text.

    Further names are those to which it passes arguments. Their docstrings describe the remaining ones.
    """
    things = list(map(resolve_name, names.split()))
    texts = ChainMap(*map(describe_arguments, things))
    arguments = inspect.signature(things[0]).parameters
    if missing := [name for name in arguments if name not in texts]:
        raise ValueError(f"{things[0].__name__} does not describe {', '.join(missing)}: add each under Parameters")
    yield format_signature(things[0])
    names_by_text = defaultdict(list)
    for name in arguments:
        names_by_text[_make_sentence(texts[name])].append(f"`{name}`")
    yield "\n".join(f"* {', '.join(names)}: {text}" for text, names in names_by_text.items())


def format_run_config(names: str, linked: bool) -> Iterator[str]:
    """Yield the keys of a Flower run-config."""
    from byzflow_flower.robust.run_config import OPTIONS

    lines = []
    for option in OPTIONS:
        if option.keys:
            line = f"* `{'`, `'.join(reversed(option.keys))}`: {option.description}"
            if option.empty_is_unset:
                empty = '""' if str in option.kinds else "0"
                line += f"; `{empty}` leaves it unset"
            lines.append(f"{line}.")
    yield "\n".join(lines)
    others = ", ".join(f"`{option.argument}`" for option in OPTIONS if not option.keys)
    yield f"Pass the other arguments to `from_run_config` in Python: {others}."


def fill_parts(page: str, linked: bool = False) -> str:
    """Return the text of a page with all its parts written anew."""
    formats = {
        "operators": format_operators,
        "keys": format_keys,
        "run-config": format_run_config,
        "commands": format_commands,
        "names": format_names,
        "arguments": format_arguments,
    }

    def fill_part(part: re.Match[str]) -> str:
        paragraphs = filter(None, formats[part[2]](part[3], linked))
        return part[1] + "\n" + "\n\n".join([*paragraphs, part[4]])

    return PART.sub(fill_part, page)


def main() -> None:
    """Write the pages."""
    for page in (DOCS / f"{name}.md" for name in PAGES):
        page.write_text(fill_parts(page.read_text(encoding="utf-8")), encoding="utf-8", newline="\n")


if __name__ == "__main__":
    main()
